"""Estimates the run's tokens between commits, for schedules and for the limit.

A commit counts the tokens as of the updates that it has read. On a slow network
that was many steps ago. So a learner adds what the run has trained since then,
at the rate that the commit states. Its learning rate follows that estimate, and
it takes no further step once the estimate reaches `stop.tokens`. If a later
commit shows that the run has fewer tokens, the learner continues.

A learner whose steps are overwritten does this only in a throttled run.
"""

from msgspec.structs import replace

from ddiloco.protocol.learner_types import CommitSeen, LearnerState
from ddiloco.protocol.rules import Rules
from ddiloco.types import SECOND_NS


def note_commit(state: LearnerState, event: CommitSeen) -> LearnerState:
  """Takes the own step that a commit's count of tokens dates from."""
  # Without its own update in the commit, it assumes the age of the last count,
  # and at least a round trip.
  trip = state.trip_ns // state.step_ns if state.step_ns else 0
  age = min(max(state.count_age, trip), state.step)
  if event.merged:
    view = state.fragments[event.merged[0].fragment]
    age = max(view.steps - event.merged[0].steps, 0)
  return replace(
    state,
    count_age=age,
    counted_step=state.step - age,
    token_rate=event.token_rate or state.token_rate,
  )


def count_steps_since_commit(state: LearnerState) -> int:
  """Returns the steps that the learner has taken since the newest commit."""
  return state.step - state.counted_step - state.count_age


def estimate_tokens(state: LearnerState, rules: Rules) -> int:
  """Returns the tokens that the whole run has trained on by now."""
  if not (_estimates(state, rules) and state.step):
    return state.run_tokens
  own = state.tokens // state.step
  of_run = own * rules.learners
  if state.token_rate and state.step_ns:
    of_run = max(state.token_rate * state.step_ns // SECOND_NS, own)
  return state.run_tokens + (state.step - state.counted_step) * of_run


def is_spent(state: LearnerState, rules: Rules) -> bool:
  """Returns whether the estimate has reached the run's limit."""
  limit = rules.stop_tokens if state.token_limit is None else state.token_limit
  return _estimates(state, rules) and 0 < limit <= estimate_tokens(state, rules)


def must_wait(state: LearnerState, rules: Rules) -> bool:
  """Returns whether the learner waits for commits instead of stepping.

  It still takes a step for a round that could not close without one.
  """
  if not is_spent(state, rules):
    return False
  rounds, closing = state.get_rounds(rules), state.closing
  needed = [rounds.find_next()]
  if closing and needed[0] > closing.after:
    needed = [t for t in rounds.list_ahead() if t <= closing.last]
  views = (state.fragments[p] for t in needed for p in rounds.list_fragments(t))
  return all(view.steps and not view.borrowed for view in views)


def _estimates(state: LearnerState, rules: Rules) -> bool:
  return rules.paced and (rules.keeps_progress or bool(state.pace.throttle))

"""How a learner follows the run's course, and its part in the closing rounds.

It sends nothing for a closing round while it trains. Once it has taken its last
step it sends updates for all of them, a few at a time, and waits for their
commits.

Four of these updates travel at a time, and the syncer commits the closing
rounds as fast as it can. When they begin depends on the limit:

- With `stop.rounds` = N, at least H, the last commit is the first from N on.
  The rounds of the last interval wait until the learners have taken step N.
  Their updates hold up to 2 H steps.
- With `stop.rounds` = N, below H, the last commit is H. Learners take N steps,
  and the first interval's rounds follow.
- With `stop.tokens`, or `ddiloco steer --finish`, the last commit is about H +
  tau later. The closing rounds begin tau global steps after the commit that
  reaches the limit, or after the round that this step belongs to. Learners stop
  at the budget before that commit arrives; see `throttle`.

If `stop.rounds` is set to fewer than H + tau rounds ahead of a run's newest
commit, the round that has step N is still the last one, and only the fragments
that are due until then are merged again.

A run with one fragment, such as DiLoCo, has one closing round, whose interval
is cut short at the limit. Data-parallel training needs none.

A closing round needs K updates like any other. It then waits for every live
learner, but no longer than `live.dead_after_s` plus twice the time of that
learner's remaining steps. A learner that missed one closing round is not waited
for in the next, so a dead or stuck learner delays the end only once for each
syncer shard. If a limit is raised, closing rounds that have begun are completed
first.

Asynchronous Local-SGD merges its M learners in turn, so it counts about M times
as many rounds, and can exceed a token budget by H steps. With `stop.rounds`, no
commit arrives during the last H steps, so with `inner.clock=round` the learning
rate stays at its value from before them.
"""

from msgspec.structs import replace

from ddiloco.config.steerable import MIXTURE
from ddiloco.config.types import Apply, Wait
from ddiloco.protocol import throttle
from ddiloco.protocol.learner_types import Bearing, LearnerState
from ddiloco.protocol.rules import COMPLETED, Rules

# Rounds that are sent at once. If steps are overwritten, each open update
# holds a residual of its fragment's size on the devices.
_WINDOW = 4
_PLAIN = Bearing(over=False)


def is_over(state: LearnerState, bearing: Bearing | None, rules: Rules) -> bool:
  """Whether the run ends with the newest commit that was seen."""
  return bearing.over if bearing else rules.ended(state.seen, state.run_tokens)


def take_lead(state: LearnerState, bearing: Bearing | None) -> LearnerState:
  """Takes the last commit's lead, which its round needs; nothing follows it."""
  lead = (bearing or _PLAIN).pace.lead
  return replace(state, pace=replace(state.pace, lead=lead))


def complete(state: LearnerState, bearing: Bearing | None) -> LearnerState:
  """Stops at the next step boundary, because the newest commit ends the run."""
  state = take_lead(state, bearing)
  return replace(state, stopping=state.stopping or COMPLETED, upcoming=None)


def follow(state: LearnerState, bearing: Bearing | None) -> LearnerState:
  """Takes in what the newest commit says about the run's course."""
  bearing = bearing or _PLAIN
  state = replace(
    state,
    pace=bearing.pace,
    upcoming=bearing.upcoming,
    token_limit=bearing.token_limit,
  )
  if state.closing and state.seen > state.closing.after:
    # Steps and rounds have parted; the clock of `exact` follows the rounds.
    state = replace(state, base=state.pace.count_steps(state.seen) - state.step)
  closing, settings = bearing.closing, bearing.settings
  if closing and state.seen >= closing.last:
    closing = None  # a limit was raised meanwhile
  if (closing, settings) == (state.closing, state.settings):
    return state
  mixture = dict(settings).get(MIXTURE)
  return replace(state, closing=closing, settings=settings, mixture=mixture)


def count_steps(bearing: Bearing | None, t: int) -> int:
  """The inner steps up to round t, by the bearing of its commit."""
  return (bearing or _PLAIN).pace.count_steps(t)


def find_passed(state: LearnerState, rules: Rules) -> int | None:
  """The first unanswered round before the clock of `sync.wait = exact`.

  Once H has been lowered, one inner step may pass several rounds.
  """
  if not state.pace.stretches or rules.wait is not Wait.EXACT:
    return None
  end = state.clock
  if state.closing:
    end = min(end, state.closing.after + 1)
  t = rules.schedule.next_round(state.seen)
  while t < end and state.answered(t):
    t = rules.schedule.next_round(t)
  return t if t < end else None


def has_begun(state: LearnerState, rules: Rules) -> bool:
  """Whether only closing rounds are left to send."""
  if state.closing is None:
    return False
  if rules.wait is not Wait.EXACT:
    return state.get_rounds(rules).find_next() > state.closing.after
  if find_passed(state, rules) is not None:
    return False
  return max(state.clock, state.seen) > state.closing.after


def has_trained(state: LearnerState, rules: Rules) -> bool:
  """Whether the learner has taken its last step."""
  if state.leaving:
    return True
  if state.closing is None or not has_begun(state, rules):
    return False
  if rules.apply is Apply.OWN:
    return True  # It sends an update only when it stops to wait for the commit.
  closing, rounds = state.closing, _left(state, rules)
  if rounds[0] <= closing.after:
    return False
  if not all(state.can_answer(t, rules) for t in rounds):
    return False  # a version is on its way, or has no step yet
  if rules.paced:
    # With any anchor allowed, a version that arrives still asks for a step.
    due = (p for t in rounds for p in state.get_rounds(rules).list_fragments(t))
    if any(state.fragments[p].anchor < state.fragments[p].seen for p in due):
      return False
  if state.seen > closing.after or throttle.is_spent(state, rules):
    return True
  if not rules.paced:
    return state.clock >= closing.until
  # As many steps as fit into the time that the fastest learner takes.
  count = state.pace.count_steps
  steps = count(closing.until) - count(state.seen)
  if 0 < state.fastest_ns < state.step_ns:
    steps = (steps * state.fastest_ns + state.step_ns // 2) // state.step_ns
  taken = min(view.steps for view in state.fragments)
  if rules.keeps_progress:  # Kept steps from before the commit do not count.
    taken = min(taken, throttle.count_steps_since_commit(state))
  return taken >= steps


def due(state: LearnerState, rules: Rules) -> list[int]:
  """The closing rounds to send now, also those sent before the end."""
  rounds = []
  for t in _left(state, rules)[:_WINDOW]:
    update = state.answered(t)
    outdated = update is not None and (
      not update.final
      or any(
        item.steps < state.fragments[item.fragment].steps
        for item in update.contributions
      )
    )
    # An exact learner's further attempts repeat the first one.
    if update is None or (outdated and rules.paced):
      rounds.append(t)
  return rounds[: max(state.at_once - len(state.writing), 0)]


def _left(state: LearnerState, rules: Rules) -> list[int]:
  assert state.closing is not None
  last = state.closing.last
  return [t for t in state.get_rounds(rules).list_ahead() if t <= last]

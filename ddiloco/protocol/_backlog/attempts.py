"""Decides whether an attempt encodes a new update or repeats the last one.

The syncer may merge any attempt that was sent, so the learner must keep the
payload and any residual of each until the round is decided. A repetition needs
no memory, and `unmerged` keeps the steps that it leaves out.

An update whose commit is overdue is sent again after 2, 4, 8, ... steps, with
gaps of at most max(H, 32) steps. Later attempts repeat the first. An update
that has no tokens, or that the learner's own guards refuse, is replaced, and
the run's last step or a new anchor is always encoded. A written payload moves
from the devices to the host. An island's other hosts keep at most tau payloads
on their devices.
"""

from msgspec.structs import replace

from ddiloco.protocol._steering import closing
from ddiloco.protocol.learner_types import LearnerState, OpenAnswer, Settle
from ddiloco.protocol.messages import Contribution
from ddiloco.protocol.rules import Rules, Turn
from ddiloco.types import Wait

# Different updates for one round; the second only replaces one without tokens.
# The run's last step adds one, and so does a new anchor, which only
# `sync.anchor=any` allows.
HELD_MAX = 2
# In a snapshot, the attempt that was merged if its versions are yet to come.
MERGED = 0


def make_next(state: LearnerState, t: int, turn: Turn) -> OpenAnswer:
  """Returns the next attempt for round t, which may be the first."""
  due = state.get_rounds(turn.rules).list_fragments(t)
  current = tuple(
    Contribution(p, view.anchor, view.steps, view.tokens)
    for p, view in enumerate(state.fragments)
    if p in due
  )
  before = state.answered(t)
  if before is None:
    before = OpenAnswer(t, 0, 0, ())
  elif current == before.contributions or _repeats(state, before, turn.rules):
    return repeat(before, turn.now_ns)
  attempt = before.attempts + 1
  held = before.held[:-1] if before.withheld else before.held
  return OpenAnswer(t, attempt, turn.now_ns, current, (*held, attempt))


def repeat(update: OpenAnswer, now_ns: int) -> OpenAnswer:
  """Returns an attempt that sends the bytes of the one before."""
  attempt = update.attempts + 1
  return replace(update, attempts=attempt, sent_ns=now_ns, withheld=False)


def count_work(
  state: LearnerState, update: OpenAnswer, rules: Rules
) -> tuple[int, int]:
  """Returns the incarnation's steps and tokens that an attempt reports.

  A repetition leaves out the steps that it does not contain. They could end the
  run at its token limit before any update had carried them.
  """
  sent = update.contributions[0]
  view = state.fragments[sent.fragment]
  if not rules.paced or view.anchor != sent.anchor:
    return state.step, state.tokens
  return (
    state.step - (view.steps - sent.steps),
    state.tokens - (view.tokens - sent.tokens),
  )


def replaces_previous(state: LearnerState, update: OpenAnswer) -> bool:
  """Whether a new attempt lets the learner forget the one before."""
  before = state.answered(update.round)
  return bool(before and before.withheld and before.attempts not in update.held)


def withhold(state: LearnerState, t: int, attempt: int) -> LearnerState:
  """Records that the learner has refused an attempt instead of sending it."""
  update = state.answered(t)
  if update is None or attempt != update.attempts or attempt not in update.held:
    return state  # Another attempt may have sent the same update.
  withheld = replace(update, withheld=True)
  updates = tuple(withheld if x is update else x for x in state.answers)
  return replace(state, answers=updates)


def forget_regrouped(state: LearnerState, turn: Turn) -> LearnerState:
  """Drops a snapshot's open updates for rounds that its restored run lacks.

  That run groups the fragments anew. The steps stay in the parameters.
  """
  rounds, kept = state.get_rounds(turn.rules), []
  for update in state.answers:
    due = tuple(item.fragment for item in update.contributions)
    if rounds.has(update.round) and rounds.list_fragments(update.round) == due:
      kept.append(update)
    else:
      turn.out.append(Settle(update.round, 0))
  return replace(state, answers=tuple(kept))


def _repeats(state: LearnerState, before: OpenAnswer, rules: Rules) -> bool:
  if rules.wait is Wait.EXACT:
    return True  # A round merges what learners had after that very step.
  # The syncer refuses an update without tokens, however often it is sent.
  has_tokens = all(item.tokens for item in before.contributions)
  held_max = 1 if rules.paced and has_tokens else HELD_MAX
  if before.withheld or len(before.held) < held_max:
    return False
  same_anchors = all(
    item.anchor == state.fragments[item.fragment].anchor
    for item in before.contributions
  )
  return same_anchors and not closing.has_trained(state, rules)

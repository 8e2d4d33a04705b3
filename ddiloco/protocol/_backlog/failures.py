"""Takes the failures of a learner's updates, and ends it if they last.

Updates that are not finite in three rounds in a row end it at once, because the
whole model has then diverged. `_blockages` has the limits for one fragment.
"""

from collections.abc import Collection

from msgspec.structs import replace

from ddiloco.protocol import _blockages
from ddiloco.protocol._blockages import Blockage, Cause, UpdateRejected
from ddiloco.protocol.learner_types import AnswerFailed, LearnerState
from ddiloco.protocol.rules import Rules, Turn
from ddiloco.types import Refusal

_DIVERGED_MAX = 3


def note_failed(
  state: LearnerState, event: AnswerFailed, turn: Turn
) -> LearnerState:
  """Takes an update that the learner has withheld, or could not write."""
  if event.refusal is None:
    return _count(state, event, event.fragments, Cause.STORE, turn)
  if event.refusal is not Refusal.NON_FINITE:
    return state
  # Further attempts do not count here. A peer may still close their round, and
  # its version may cure the fragment.
  is_repeated = any(
    x.round == event.round and x.cause is Cause.VALUES for x in state.blockages
  )
  if not is_repeated:
    state = replace(state, diverged=state.diverged + 1)
  if state.diverged >= _DIVERGED_MAX:
    reason = _blockages.describe(Cause.VALUES, event.reason)
    state = replace(state, stopping=state.stopping or reason)
  due = event.fragments or _list_sent(state, event.round)
  return _count(_discard(state, event.round), event, due, Cause.VALUES, turn)


def note_rejected(
  state: LearnerState, event: UpdateRejected, turn: Turn
) -> LearnerState:
  """Takes an update that the syncer has refused because of its content."""
  cause = _blockages.classify(event.refusal)
  if cause is Cause.ENCODING:  # Kept steps would spoil the next update too.
    state = _discard(state, event.round)
  return _count(state, event, event.fragments, cause, turn)


def note_new_round(state: LearnerState, due: Collection[int]) -> LearnerState:
  """Takes the fragments of a round's first attempt."""
  if not state.blockages:
    return state
  blockages = _blockages.note_new_round(state.blockages, due)
  return replace(state, blockages=blockages)


def note_stored(state: LearnerState, t: int, rules: Rules) -> LearnerState:
  """Takes an update for round t that has been written."""
  if not (state.blockages or state.diverged):
    return state
  due = _list_sent(state, t) or rules.schedule.fragments(t)
  blockages = _blockages.note_stored(state.blockages, due)
  return replace(state, blockages=blockages, diverged=0)


def note_merged(state: LearnerState, t: int) -> LearnerState:
  """Takes the commit of round t, which has merged the learner's update."""
  if not state.blockages:
    return state
  blockages = _blockages.note_merged(state.blockages, _list_sent(state, t))
  return replace(state, blockages=blockages)


def is_unfit(state: LearnerState) -> bool:
  """Whether the state has values that are not finite, as far as is known."""
  return bool(state.diverged) or any(
    x.cause is Cause.VALUES and state.fragments[x.fragment].discarded
    for x in state.blockages
  )


def _list_sent(state: LearnerState, t: int) -> list[int]:
  update = state.answered(t)
  return [item.fragment for item in update.contributions] if update else []


def _discard(state: LearnerState, t: int) -> LearnerState:
  """Lets the next version overwrite the fragments of round t's update."""
  return state.change(_list_sent(state, t), discarded=True)


def _count(
  state: LearnerState,
  event: AnswerFailed | UpdateRejected,
  fragments: Collection[int],
  cause: Cause,
  turn: Turn,
) -> LearnerState:
  now_ns = turn.now_ns
  # The lease shows only the newest rejection, but no earlier attempt is valid.
  attempts = event.attempt if cause is Cause.ENCODING else 1
  new = [
    Blockage(p, cause, event.reason, event.round, now_ns, attempts=attempts)
    for p in fragments
  ]
  blockages = _blockages.add(state.blockages, new)
  own = tuple(x for x in blockages if x.fragment in fragments)
  reason = _blockages.find_lasting(own, now_ns, turn.rules.dead_after_ns)
  return replace(state, blockages=blockages, stopping=state.stopping or reason)

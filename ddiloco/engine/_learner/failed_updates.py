"""Explains why a learner's updates fail, and hears of the syncer's rejections.

A commit lists the updates that its round has rejected. If the round cannot
close without them, there is no commit, and the syncer's lease lists them.
"""

import logging
from collections.abc import Iterable

from ddiloco.engine import records
from ddiloco.engine._interfaces import store
from ddiloco.engine._interfaces.arrays import EncodedUpdate, Suspects
from ddiloco.engine._learner.context import LearnerContext
from ddiloco.engine.ports import ExchangeError, Job, Tell
from ddiloco.protocol import _blockages, keys
from ddiloco.protocol._blockages import Cause, UpdateRejected
from ddiloco.protocol.learner_types import AnswerFailed, Encode, LearnerState
from ddiloco.protocol.messages import Commit, Lease, Refused
from ddiloco.types import Refusal

_OVERDUE_ATTEMPTS = 3  # From this attempt on, the learner reads the lease.
_ERROR_CHARACTERS = 1000  # A heartbeat, whose size is limited, may repeat it.
_WARNINGS_MAX = 10  # in one start of a learner
_logger = logging.getLogger("ddiloco")


class FailedUpdates:
  """The failures of the updates for open rounds. Any thread may call it."""

  def __init__(self, context: LearnerContext) -> None:
    self._context = context
    # The newest attempt of each open round. The arrays hold it too.
    self._sent: dict[int, tuple[Encode, EncodedUpdate]] = {}
    self._withheld: dict[int, str] = {}  # why, by round
    self._reported = 0, 0  # the round and the attempt of the newest rejection
    self._looked = 0, 0  # those for which the lease was read last
    self._warned: set[str] = set()

  def note_sent(self, command: Encode, encoded: EncodedUpdate) -> None:
    """Takes an attempt whose encoding has been dispatched."""
    self._sent[command.round] = command, encoded

  def note_stored(self, t: int) -> None:
    """Takes an attempt for round t that has been written."""
    self._withheld.pop(t, None)

  def settle(self, t: int) -> None:
    """Forgets a round that has been decided."""
    self._sent.pop(t, None)
    self._withheld.pop(t, None)

  def close(self) -> None:
    """Lets go of the arrays of the rounds that are still open."""
    self._sent.clear()

  def explain_non_finite(
    self, command: Encode, encoded: EncodedUpdate
  ) -> AnswerFailed:
    """Returns the event for an update that the learner withholds."""
    t = command.round
    if found := self._context.arrays.find_suspects(encoded, Cause.VALUES):
      reason = f"the update of {found.names} has NaN, infinite or huge values"
    else:  # Its steps are skipped, or its arrays do not know their tensors.
      found = _name_fragments(command)
      reason = f"it has no finite gradient for {found.names}"
    text = _blockages.describe(Cause.VALUES, reason)
    self._warn(text)
    if t in self._sent:
      self._withheld[t] = text
    refusal = Refusal.NON_FINITE
    return AnswerFailed(t, command.attempt, reason, refusal, found.fragments)

  def explain_unwritten(
    self, command: Encode, encoded: EncodedUpdate, error: ExchangeError
  ) -> AnswerFailed:
    """Returns the event for an update that the store has not taken."""
    found = self._find_suspects(command, encoded, Cause.STORE)
    cause = str(error)[:_ERROR_CHARACTERS]
    reason = f"the store did not take the update of {found.names}: {cause}"
    t, attempt = command.round, command.attempt
    return AnswerFailed(t, attempt, reason, None, found.fragments)

  def read_commit(self, commit: Commit) -> Job[None]:
    """Looks for a rejection in a commit, before its round is settled."""
    context = self._context
    if not commit.counted_of(context.learner, context.incarnation):
      yield from self._report(commit.round, commit.refused)

  def read_lease(self, state: LearnerState) -> Job[None]:
    """Looks for a rejection, once for each attempt of an overdue round."""
    rules = self._context.rules
    if state.done or not state.answers:
      return
    update = state.answers[0]
    which = update.round, update.attempts
    if update.attempts < _OVERDUE_ATTEMPTS or which == self._looked:
      return
    self._looked = which
    key = keys.lease(rules.schedule.shard(update.round, rules.shards))
    item = yield from store.aside(store.get(key))
    if (lease := records.read_record(Lease, item)) is not None:
      yield from self._report(lease.rejected_round, lease.rejected)

  def explain_open(self, after: int, leases: Iterable[Lease]) -> str:
    """Returns why an update for a round `after` this one fails, if one does."""
    for lease in leases:
      if lease.rejected_round <= after:
        continue
      if event := self._explain_rejection(lease.rejected_round, lease.rejected):
        cause = _blockages.classify(event.refusal)
        return _blockages.describe(cause, event.reason)
    withheld = sorted(self._withheld.items())
    return next((text for t, text in withheld if t > after), "")

  def _report(self, t: int, refused: Iterable[Refused]) -> Job[None]:
    """Tells the state machine of a new rejection among those of round t."""
    attempts = [x for x in refused if (t, x.attempt) > self._reported]
    if event := self._explain_rejection(t, attempts):
      self._reported = t, event.attempt
      yield Tell(event)

  def _explain_rejection(
    self, t: int, refused: Iterable[Refused]
  ) -> UpdateRejected | None:
    """Returns the event for this learner's newest rejection among these."""
    if (sent := self._sent.get(t)) is None:
      return None
    command, encoded = sent
    own = self._context.learner, self._context.incarnation
    rejections = {
      x.attempt: x.reason
      for x in refused
      if (x.learner, x.incarnation) == own and 0 < x.attempt <= command.attempt
      if x.reason in _blockages.REJECTIONS
    }
    if not rejections:
      return None
    attempt, refusal = max(rejections.items())
    cause = _blockages.classify(refusal)
    found = self._find_suspects(command, encoded, cause)
    reason = f"the syncer rejects the update of {found.names} ({refusal})"
    if cause is Cause.ENCODING:
      reason = f"the encoding of {found.names} with codec.up is not finite"
      self._warn(_blockages.describe(cause, reason))
    return UpdateRejected(t, attempt, refusal, reason, found.fragments)

  def _find_suspects(
    self, command: Encode, encoded: EncodedUpdate, cause: Cause
  ) -> Suspects:
    found = self._context.arrays.find_suspects(encoded, cause)
    return found or _name_fragments(command)

  def _warn(self, text: str) -> None:
    if text in self._warned or len(self._warned) >= _WARNINGS_MAX:
      return
    self._warned.add(text)
    _logger.warning(
      "learner %d loses an update, because %s. The learner ends unless a new "
      "version from its peers cures that.",
      self._context.learner,
      text,
    )


def _name_fragments(command: Encode) -> Suspects:
  due = tuple(item.fragment for item in command.contributions)
  plural = "s" if len(due) > 1 else ""
  return Suspects(due, f"fragment{plural} {', '.join(map(str, due))}")

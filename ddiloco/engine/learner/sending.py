"""Sends a learner's updates to the store, and explains why they fail.

The learner also hears of the syncer's rejections. A commit lists the updates
that its round has rejected. If the round cannot close without them, there is no
commit, and the syncer's lease lists them.
"""

import collections
import dataclasses
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import SupportsFloat

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco.config.types import Refusal
from ddiloco.engine import jobs, objects, records
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.compaction import Written
from ddiloco.engine.interfaces import EncodedUpdate, Suspects
from ddiloco.engine.learner.context import LearnerContext
from ddiloco.engine.learner.guard import relate_errors
from ddiloco.engine.ports import Job, Ready, Tell
from ddiloco.protocol import blockages, keys, messages
from ddiloco.protocol.blockages import Cause, UpdateRejected
from ddiloco.protocol.learner_types import (
  AnswerFailed,
  AnswerWritten,
  Encode,
  LearnerState,
  Settle,
)
from ddiloco.protocol.messages import Commit, Lease, Refused, Training
from ddiloco.store.interface import ExchangeError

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
    text = blockages.describe(Cause.VALUES, reason)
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
    item = yield from jobs.aside(jobs.get(key))
    if (lease := records.read_record(Lease, item)) is not None:
      yield from self._report(lease.rejected_round, lease.rejected)

  def explain_open(self, after: int, leases: Iterable[Lease]) -> str:
    """Returns why an update for a round `after` this one fails, if one does."""
    for lease in leases:
      if lease.rejected_round <= after:
        continue
      if event := self._explain_rejection(lease.rejected_round, lease.rejected):
        cause = blockages.classify(event.refusal)
        return blockages.describe(cause, event.reason)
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
      if x.reason in blockages.REJECTIONS
    }
    if not rejections:
      return None
    attempt, refusal = max(rejections.items())
    cause = blockages.classify(refusal)
    found = self._find_suspects(command, encoded, cause)
    reason = f"the syncer rejects the update of {found.names} ({refusal})"
    if cause is Cause.ENCODING:
      reason = f"the encoding of {found.names} with codec.up is not finite"
      self._warn(blockages.describe(cause, reason))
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


@dataclasses.dataclass(eq=False)
class _Waiting:
  """An upload that waits for the event log."""

  needed: int  # the records up to its command
  upload: Job[AnswerWritten | AnswerFailed]
  enclosed: list[bytes]  # takes the segment that travels with it


class UpdateSender:
  """Has updates encoded, and uploads those that are finite."""

  def __init__(
    self,
    context: LearnerContext,
    durable: bool = False,
    is_far: Callable[[], bool] = lambda: False,
  ) -> None:
    """If they are `durable`, updates survive a crash of the store's machine.

    While the store `is_far`, they travel in parallel with the event log.
    """
    self._context, self._durable, self._is_far = context, durable, is_far
    self._waiting: collections.deque[_Waiting] = collections.deque()
    self.failures = FailedUpdates(context)

  def send(self, command: Encode) -> Work:
    """Dispatches an update's encoding; returns the work of uploading it."""
    enclosed: list[bytes] = []
    encoded = self._context.arrays.encode(command)
    upload = self.upload(command, encoded, enclosed)
    waiting = _Waiting(self._context.event_log.recorded, upload, enclosed)
    self._waiting.append(waiting)
    return Work(Lane.ORDERED, self._write_log(command, waiting))

  def _write_log(
    self, command: Encode, waiting: _Waiting
  ) -> Job[Work | AnswerFailed | None]:
    """Returns an upload once its cause is logged, unless it has begun."""
    is_far = self._is_far()
    result: Work | AnswerFailed = Work(Lane.PARALLEL, waiting.upload)
    try:
      yield from self._context.event_log.flush(
        waiting.needed,
        is_far=is_far,
        before_write=self._start_uploads if is_far else None,
      )
    except ExchangeError as error:
      result = AnswerFailed(command.round, command.attempt, str(error))
    if waiting.enclosed:
      return None
    self._waiting.remove(waiting)
    return result

  def _start_uploads(self, segment: Written) -> Job[None]:
    """Starts the uploads that need only this segment, each with a copy."""
    if len(segment.data) > objects.ENCLOSED_BYTES_MAX:
      return
    recorded = segment.records[-1].index + 1
    while self._waiting and self._waiting[0].needed <= recorded:
      waiting = self._waiting.popleft()
      waiting.enclosed.append(segment.data)
      yield Tell(Work(Lane.PARALLEL, waiting.upload))

  def upload(
    self,
    command: Encode,
    encoded: EncodedUpdate,
    enclosed: Sequence[bytes] = (),
  ) -> Job[AnswerWritten | AnswerFailed]:
    """Returns the job that uploads an update whose encoding is dispatched.

    A segment of the event log may be added to `enclosed` until the job begins.
    """
    # These are read now, because later steps and commits change them.
    probe = self._context.dismissal.probe
    training = self._context.meter.describe(command, probe.harm)
    # A repeated update may carry a harm that has passed.
    is_exempt = self._context.rules.exempt or bool(
      training.harm and not probe.is_lasting
    )
    errors = self._context.arrays.get_errors(command)
    self.failures.note_sent(command, encoded)
    return self._upload(command, encoded, training, errors, is_exempt, enclosed)

  def settle(self, command: Settle) -> None:
    """Forgets the updates for a round that has been decided."""
    self._context.arrays.settle(command)
    self._context.meter.settle(command.round)
    self.failures.settle(command.round)

  def _upload(
    self,
    command: Encode,
    encoded: EncodedUpdate,
    training: Training,
    errors: Sequence[SupportsFloat],
    is_exempt: bool,
    enclosed: Sequence[bytes],
  ) -> Job[AnswerWritten | AnswerFailed]:
    arrays, t, attempt = self._context.arrays, command.round, command.attempt
    try:
      yield Ready(encoded)
      norms = arrays.norms(encoded)
      if norms is None:
        return self.failures.explain_non_finite(command, encoded)
      relative_error = relate_errors(errors, norms)
      training = replace(training, compression_error=relative_error)
      training = self._context.dismissal.note_update(command, norms, training)
      data = arrays.part(encoded)
      written = yield from self._write(
        command, data, training, is_exempt, enclosed
      )
    except ExchangeError as error:
      return self.failures.explain_unwritten(command, encoded, error)
    self.failures.note_stored(t)
    return AnswerWritten(t, attempt, written)

  def _write(
    self,
    command: Encode,
    data: bytes,
    training: Training,
    is_exempt: bool,
    enclosed: Sequence[bytes],
  ) -> Job[int]:
    """Writes an update and its header as one object; returns its size."""
    context, rules = self._context, self._context.rules
    payloads = sum(
      rules.answer_bytes[x.fragment] for x in command.contributions
    )
    header = messages.AnswerHeader(
      run_id=rules.run_id,
      round=command.round,
      learner=context.learner,
      incarnation=context.incarnation,
      attempt=command.attempt,
      contributions=command.contributions,
      layout=rules.layout,
      codec=rules.codec,
      parts=(records.part_ref(data),),
      step_ns=command.step_ns,
      fetch_ns=command.fetch_ns,
      life_steps=command.life_steps,
      life_tokens=command.life_tokens,
      final=command.final or UNSET,
      training=UNSET if training == Training() else training,
      exempt=is_exempt or UNSET,
      timing=command.timing or UNSET,
      sizes_bytes=len(data) - payloads or UNSET,
    )
    key = keys.answer_header(
      header.round, header.learner, header.incarnation, header.attempt
    )
    value = messages.encode_answer(header, data)
    size = len(value)
    if enclosed:
      value = b"".join((*enclosed, value))
    yield from jobs.put(key, value, durable=self._durable)
    return size

"""Keeps a run's slices: requests them, replaces them, and deletes them.

The keeper runs on the first syncer's VM, so it does not depend on the user's
machine. It requests slices only once the run exists. Google's queued resources
do all waiting for capacity.
"""

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from ddiloco._cloud import staging, startup
from ddiloco._cloud.deployment import (
  Deployment,
  Ending,
  Island,
  Machine,
  Outcome,
  Record,
)
from ddiloco._cloud.gcloud import Gcloud, GcloudError
from ddiloco.engine.ports import ExchangeError
from ddiloco.live._restarts.policy import FINAL_CODES
from ddiloco.live.log import logger
from ddiloco.types import Exit

_FAILURES_MAX = 3  # in a row, of an island's slices
_BACKOFF_POLLS, _BACKOFF_MAX_S = 4, 1800.0
_LAST_CHECKPOINT_S = 600.0  # for learners to exit after the last round
_EVENTS_MAX = 100
_ACTIVE = "ACTIVE"
_NOT_DELETABLE = ("CREATING", "PROVISIONING", "SUSPENDING", "DELETING")


class Progress(NamedTuple):
  """What the exchange shows of the run."""

  round: int = -1  # -1: it has not been created
  merged: frozenset[int] = frozenset()  # the learners in the newest commit
  steps: Mapping[int, int] = {}  # by learner
  awaits_final_loss: bool = False  # which an island has yet to measure


class Keeper:
  """Compares the slices with what the run needs, once for each `look`."""

  def __init__(
    self,
    deployment: Deployment,
    code_digest: str,
    quorum: int,
    record: Record | None = None,
    clock: Callable[[], float] = time.time,
  ):
    """Continues from `record` after a restart."""
    self._deployment, self._code_digest = deployment, code_digest
    self._quorum, self._now = quorum, clock
    self._gcloud = Gcloud(deployment.project)
    self._staging = staging.Staging(deployment.exchange)
    self.record = record or Record([Island() for _ in deployment.slices])

  def look(self, progress: Progress) -> bool:
    """Does what is due. Returns True once the run and all slices are gone.

    No failure of gcloud or of the bucket keeps it from deleting a slice.
    """
    record = self.record
    if progress.round <= record.round:  # An old commit says nothing of today.
      progress = progress._replace(merged=frozenset())
    if record.outcome is Outcome.RUNNING:
      self._judge_run(progress)
    gone = True
    for machine, island in zip(
      self._deployment.slices, record.islands, strict=True
    ):
      try:
        self._keep(machine, island, progress)
        gone = gone and not island.state
      except GcloudError as error:
        gone = gone and not island.attempt
        if island.attempt:
          self.note(f"{machine.role}: {error}")
        elif not island.closed and self._now() >= island.next_request_s:
          self._fail(machine, island, str(error))  # most likely for its rights
    return gone and record.outcome is not Outcome.RUNNING

  def note(self, text: str) -> None:
    """Adds an event to the record and the log, unless it is a repetition."""
    events = self.record.events
    recent = events[-len(self.record.islands) :]
    if text not in (event[2] for event in recent):
      logger.info("%s", text)
      events.append((events[-1][0] + 1 if events else 1, self._now(), text))
      del events[:-_EVENTS_MAX]

  def ending(self, role: str, attempt: int = 1) -> Ending | None:
    """How a role has ended; None if it has not, or if that cannot be read."""
    key = staging.ending_key(self._deployment.launch, role, attempt)
    try:
      return self._staging.read(key, Ending)
    except ExchangeError as error:
      self.note(str(error))
      return None

  def _end(self, outcome: Outcome, reason: str) -> None:
    record = self.record
    if record.outcome is Outcome.RUNNING:
      record.outcome, record.reason = outcome, reason
      record.ended_s = self._now()
      self.note(f"the run has {outcome}: {reason}")

  def _judge_run(self, progress: Progress) -> None:
    record, now = self.record, self._now()
    timed = any(x.state == _ACTIVE or x.finished for x in record.islands)
    if progress.round > record.round or not timed:
      record.advanced_s = now
    record.round = max(record.round, progress.round)
    # Only the syncers know that the run is over: a resume may extend it.
    endings = {x.role: self.ending(x.role) for x in self._deployment.syncers}
    for role, ending in endings.items():
      if ending is not None and ending.code != Exit.OK:
        self._end(Outcome.FAILED, f"{role}: {ending.reason}")
    if None not in endings.values():
      self._complete(progress)
      return
    left = sum(x.finished or not x.closed for x in record.islands)
    if left < self._quorum:
      self._end(
        Outcome.FAILED,
        f"{left} of {len(record.islands)} islands are left, and a round needs "
        f"{self._quorum}",
      )
    if now - record.advanced_s > self._deployment.stall_s:
      self._end(
        Outcome.FAILED,
        f"no round was committed for {self._stall} while slices were billed",
      )

  def _complete(self, progress: Progress) -> None:
    """Ends a run whose last round is committed, once no island is needed."""
    record, reason = self.record, "the syncer has committed its last round"
    if progress.awaits_final_loss:
      stalled = self._now() - record.advanced_s > self._deployment.stall_s
      if not stalled and not all(x.closed for x in record.islands):
        self.note("waiting for an island to measure the final loss")
        return
      reason += ", but no island has measured the final loss"
    self._end(Outcome.COMPLETED, reason)

  @property
  def _stall(self) -> str:
    return f"{self._deployment.stall_s / 60:g} minutes (--stall_minutes)"

  def _keep(self, machine: Machine, island: Island, progress: Progress) -> None:
    before = island.state
    island.state, failure = self._gcloud.state(machine)
    if island.state != before:
      self.note(f"{machine.role}: its slice is {island.state or 'deleted'}")
    running = self.record.outcome is Outcome.RUNNING
    if not running:
      island.discard = island.discard or not self._is_finishing(machine, island)
    elif (island.state or before) and not island.discard:
      self._judge_slice(machine, island, failure, progress)
    if island.state:
      if island.discard and island.state not in _NOT_DELETABLE:
        self._gcloud.delete(machine)
    elif running and not island.closed and self.record.round >= 0:
      if self._now() >= island.next_request_s:
        self._request(machine, island)

  def _is_finishing(self, machine: Machine, island: Island) -> bool:
    """Whether a learner may still be writing its last checkpoint."""
    return (
      self.record.outcome is Outcome.COMPLETED
      and island.state == _ACTIVE
      and self._now() - self.record.ended_s < _LAST_CHECKPOINT_S
      and self.ending(machine.role, island.attempt) is None
    )

  def _judge_slice(
    self, machine: Machine, island: Island, failure: str, progress: Progress
  ) -> None:
    now, steps = self._now(), progress.steps.get(machine.number, 0)
    if island.state == _ACTIVE:
      if not island.stepped_s or steps not in (0, island.steps):
        island.stepped_s, island.steps = now, steps
      if machine.number in progress.merged:
        island.failures, island.has_trained = 0, True
    ending = self.ending(machine.role, island.attempt)
    if island.state in ("SUSPENDING", "SUSPENDED"):
      island.discard = True
      self.note(f"{machine.role}: its slice was preempted")
    elif ending is not None and ending.code == Exit.OK:
      island.discard = island.closed = island.finished = True
    elif ending is not None:
      final = ending.code in FINAL_CODES
      self._fail(machine, island, ending.reason, final=final)
    elif island.state == "FAILED":
      self._fail(machine, island, f"its request failed: {failure}", free=True)
    elif island.state in ("", "DELETING"):
      self._fail(machine, island, "its slice was deleted")
    elif island.stepped_s and now - island.stepped_s > self._deployment.stall_s:
      self._fail(machine, island, f"it took no step for {self._stall}")

  def _fail(
    self,
    machine: Machine,
    island: Island,
    reason: str,
    *,
    final: bool = False,
    free: bool = False,
  ) -> None:
    """Discards a slice, and decides whether to request another.

    A failed request is `free`. It is repeated without limit for an island that
    has trained, because then the request is valid and capacity may return.
    """
    island.discard = True
    island.failures += 1
    patient = free and island.has_trained
    island.closed = final or (island.failures >= _FAILURES_MAX and not patient)
    delay_s = _BACKOFF_POLLS * self._deployment.poll_s
    delay_s = min(delay_s * 2 ** min(island.failures - 1, 20), _BACKOFF_MAX_S)
    island.next_request_s = self._now() + delay_s
    then = f"A new slice will be requested in {delay_s:g} s"
    if island.closed:
      then = "No new slice will be requested for it"
    self.note(f"{machine.role}: {reason.rstrip('.')}. {then}.")

  def _request(self, machine: Machine, island: Island) -> None:
    island.attempt += 1
    island.discard, island.stepped_s = False, 0.0
    script = startup.script(
      self._deployment, machine, island.attempt, self._code_digest
    )
    try:
      self._gcloud.create(self._deployment, machine, script)
    except GcloudError as error:
      self._fail(machine, island, str(error), free=True)
      return
    island.state = "CREATING"
    self.note(
      f"{machine.role}: requested {machine.hardware} in {machine.zone} "
      f"(request {island.attempt})"
    )

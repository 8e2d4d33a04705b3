"""Writes a learner's own checkpoints in the background.

A copy of the state passes two stages, each in its own thread. It waits for the
event log, because a replay must know what a later start restores. Then it waits
for the disk.
"""

import collections
from collections.abc import Callable
from typing import NamedTuple

from ddiloco.engine._interfaces.compute import SaveCheckpoint
from ddiloco.engine._learner.context import LearnerContext
from ddiloco.engine._learner.pacing import CheckpointPace
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.ports import ExchangeError, Job, Ready, State
from ddiloco.protocol.learner_types import Checkpoint


class _Copy(NamedTuple):
  command: Checkpoint
  state: State


class _Stage:
  """Holds only the newest copy, with at most one job queued to take it.

  Otherwise a slow disk would fill the memory, and hold up other jobs.
  """

  def __init__(self) -> None:
    self._waiting = collections.deque[_Copy](maxlen=1)
    self._has_job = False

  def put(self, copy: _Copy) -> bool:
    """Replaces the waiting copy; returns whether a job must be queued."""
    self._waiting.append(copy)
    if self._has_job:
      return False
    self._has_job = True
    return True

  def take(self) -> _Copy | None:
    """Returns the waiting copy, unless an earlier job has taken it."""
    self._has_job = False  # This comes first, so that no copy lacks a job.
    return self._waiting.popleft() if self._waiting else None


class CheckpointWriter:
  """Saves the newest state, as often as the disk's speed allows."""

  def __init__(
    self,
    context: LearnerContext,
    save: SaveCheckpoint | None,
    now_ns: Callable[[], int],
    share: float,
  ) -> None:
    """Writes for at most this `share` of the time; never without `save`."""
    self._context, self._save, self._now_ns = context, save, now_ns
    self._pace = CheckpointPace(share)
    self._unlogged, self._unsaved = _Stage(), _Stage()

  def start(self, command: Checkpoint) -> Work | None:
    """Copies the state if a checkpoint is due; returns any new work."""
    context, is_last = self._context, self._context.has_ended()
    if not self._is_due() or (context.copies.is_probe_waiting and not is_last):
      return None
    state = context.arrays.copy_state(is_last)
    if self._unlogged.put(_Copy(command, state)):
      return context.copies.track(Work(Lane.ORDERED, self._flush_log()))
    return None

  def _is_due(self) -> bool:
    """The last checkpoint is written however long the previous one took."""
    if self._save is None or self._context.dismissal.reason:
      return False
    return self._context.has_ended() or self._pace.is_due(self._now_ns())

  def _flush_log(self) -> Job[Work | None]:
    if (copy := self._unlogged.take()) is None:
      return None
    try:
      yield from self._context.event_log.flush()
    except ExchangeError:
      return None  # The next checkpoint makes up for it.
    if self._unsaved.put(copy):
      return Work(Lane.CHECKPOINT, self._checkpoint())
    return None

  def _checkpoint(self) -> Job[None]:
    assert self._save is not None
    context, copy = self._context, self._unsaved.take()
    # It may have been copied during a write that has turned out to be long.
    if copy is None or not self._is_due():
      return
    yield Ready(copy.state)
    if not context.arrays.is_finite(copy.state):
      return  # The previous checkpoint is worth more.
    position = {
      "run_id": context.rules.run_id,
      "incarnation": context.incarnation,
      "step": copy.command.step,
      "seen": copy.command.seen,
      "next_sample": copy.command.next_sample,
    }
    self._pace.begin(self._now_ns())
    failure = self._save(copy.state, position)
    yield Ready({})  # A simulation lets the time of the write pass here.
    self._pace.end(self._now_ns(), failed=bool(failure))

"""Passes each of the learner's commands to the class that carries it out.

What has to be waited for, and everything that touches the exchange, is a
job; see `ports`.
"""

from collections.abc import Callable, Mapping
from typing import Any

from ddiloco.config import seconds_to_ns
from ddiloco.config.schema import LiveConfig, RecoveryConfig
from ddiloco.engine._data.claims import DataClaimer
from ddiloco.engine._interfaces import compat_arrays
from ddiloco.engine._interfaces.arrays import LearnerArrays
from ddiloco.engine._interfaces.compute import SaveCheckpoint
from ddiloco.engine._learner.checkpoint_writer import CheckpointWriter
from ddiloco.engine._learner.commit_follower import CommitFollower
from ddiloco.engine._learner.context import LearnerContext
from ddiloco.engine._learner.dismissal import DismissalWatch
from ddiloco.engine._learner.failed_updates import FailedUpdates
from ddiloco.engine._learner.snapshot_writer import SnapshotWriter
from ddiloco.engine._learner.state_donor import StateDonor
from ddiloco.engine._learner.step_runner import StepRunner
from ddiloco.engine._learner.training import TrainingMeter
from ddiloco.engine._learner.update_sender import UpdateSender
from ddiloco.engine._learner.version_loader import VersionLoader
from ddiloco.engine._objects import parts as parts_lib
from ddiloco.engine._objects.prefetching import Prefetcher
from ddiloco.engine._run.steering import SettingsTracker
from ddiloco.engine.actor import TapeWriter, Work
from ddiloco.engine.ports import Job
from ddiloco.protocol.learner_options import (
  CaughtUp,
  Give,
  Snapshot,
  TransferAsked,
)
from ddiloco.protocol.learner_types import (
  AnswerFailed,
  AnswerWritten,
  ApplyFragments,
  Checkpoint,
  CommitSeen,
  Encode,
  Fetch,
  LearnerState,
  Settle,
  Step,
)
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.rules import Rules

_LIVE, _RECOVERY = LiveConfig(), RecoveryConfig()  # for their defaults


class LearnerPlane:
  """One life of a learner, as far as the exchange is concerned."""

  def __init__(
    self,
    *,
    arrays: LearnerArrays,
    rules: Rules,
    learner: int,
    incarnation: int,
    newest: tuple[str, Commit],
    tape: TapeWriter,
    now_ns: Callable[[], int],
    save_checkpoint: SaveCheckpoint | None,
    ended: Callable[[], bool] = lambda: False,
    checkpoint_share: float = _LIVE.checkpoint_share,
    donor_timeout_s: float = _RECOVERY.donor_timeout_s,
    pilot: SettingsTracker | None = None,
    dealer: DataClaimer | None = None,
    state_part_bytes: int = parts_lib.STATE_PART_BYTES,
    before_step: Callable[[], None] = lambda: None,
    may_end_early: Callable[[int], bool] | None = None,
    prefetch: bool = False,
    steps_may_block: bool = False,
    durable_updates: bool = False,
    _prefetcher: Prefetcher | None = None,
  ):
    """Takes a `LearnerArrays` or a `NullLearnerArrays` of a life that starts.

    `newest` is the digest and the record of the commit joined at, and `now_ns`
    the clock that own-thread time is measured by. Without `save_checkpoint`
    there are no checkpoints. `ended` says whether the last step has been made.
    `checkpoint_share` and `donor_timeout_s` are the config's keys. Without a
    `pilot`, events say nothing about the run's course.
    A `dealer` claims the learner's samples from the shared data order.
    `before_step` may use the devices between two steps. With `may_end_early`,
    which needs a real clock, the steps that it allows are reported early.
    A `_prefetcher` overlaps requests to a distant store; `prefetch` is ignored.
    If `steps_may_block`, the live driver calls them outside of a transition.
    `durable_updates` is for a run that recomputes its outer state from them.
    """
    del prefetch
    (digest, commit), who = newest, (learner, incarnation, rules)
    self.arrays, self._now_ns, self._before_step = arrays, now_ns, before_step
    arrays = compat_arrays.complete_learner(arrays)
    self.dismissal = DismissalWatch(*who, repeats_steps=arrays.repeats_steps)
    context = LearnerContext(
      rules=rules,
      learner=learner,
      incarnation=incarnation,
      arrays=arrays,
      event_log=tape,
      meter=TrainingMeter(len(commit.fragments)),
      dismissal=self.dismissal,
      has_ended=ended,
    )
    self._steps = StepRunner(
      context, dealer, now_ns, may_end_early, steps_may_block
    )
    self._prefetcher = _prefetcher
    self._updates = UpdateSender(context, durable_updates, self._is_far)
    self._versions = VersionLoader(context, commit)
    self._commits = CommitFollower(
      context, self._versions, commit, digest, pilot, _prefetcher
    )
    self._checkpoints = CheckpointWriter(
      context, save_checkpoint, now_ns, checkpoint_share
    )
    self._snapshots = SnapshotWriter(context, dealer, state_part_bytes)
    timeout_ns = seconds_to_ns(donor_timeout_s)
    self._donor = StateDonor(
      context, part_bytes=state_part_bytes, timeout_ns=timeout_ns
    )

  def _is_far(self) -> bool:
    return self._prefetcher is not None and self._prefetcher.is_far(self.newest)

  def perform(self, command: Any) -> Work | None:
    """Dispatches a command's array work; returns what is left to do."""
    begin_ns = self._now_ns()
    work = None
    match command:
      case Step():
        self._before_step()
        return self._steps.start(command)
      case Encode():
        work = self._updates.send(command)
      case Settle():
        self._updates.settle(command)
      case Fetch():
        work = self._versions.fetch(command)
      case ApplyFragments():
        self._versions.apply(command)
      case Checkpoint():
        work = self._checkpoints.start(command)
      case Snapshot():
        work = self._snapshots.start(command)
      case Give():
        work = self._donor.start(command)
    self._steps.count_overhead(begin_ns)
    return work

  @property
  def last_computed(self) -> tuple[int, Mapping[str, float]]:
    """The newest computed step, and its metrics."""
    return self._steps.last_computed

  @last_computed.setter
  def last_computed(self, value: tuple[int, Mapping[str, float]]) -> None:
    self._steps.last_computed = value

  @property
  def newest(self) -> Commit:
    """The newest commit that it has read."""
    return self._commits.newest

  @property
  def failures(self) -> FailedUpdates:
    """What is known of the updates that have failed."""
    return self._updates.failures

  def offer(
    self, command: Encode, encoded: Any
  ) -> Job[AnswerWritten | AnswerFailed]:
    """Writes an answer whose arrays are dispatched, if it is finite."""
    return self._updates.upload(command, encoded)

  def poll(self, t: int, _due_ns: int = 0) -> Job[CommitSeen | None]:
    """Looks for the commit of round t: `CommitSeen`, or None."""
    return self._commits.poll(t, _due_ns)

  def catch_up(self, t: int) -> Job[CaughtUp | None]:
    """Looks past a missing commit t: `CaughtUp` if newer ones exist."""
    return self._commits.catch_up(t)

  def skip_to(self, t: int) -> Job[CaughtUp | None]:
    """Goes on from commit t, skipping those before it: `CaughtUp`."""
    return self._commits.skip_to(t)

  def apply_last(self, state: LearnerState) -> Job[None]:
    """Makes the anchors the newest commit seen, after the machine has ended."""
    return self._versions.apply_last(state)

  def poll_transfers(self) -> Job[tuple[TransferAsked, ...]]:
    """Looks for new requests for this learner's state; returns their events."""
    return self._donor.poll()

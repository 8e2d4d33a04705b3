"""Carries out the learner's commands: dispatches arrays, writes answers.

What has to be waited for, and everything that touches the exchange, is a
job; see `ports`.
"""

import collections
import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any, SupportsFloat

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco.config import seconds_to_ns
from ddiloco.config.schema import LiveConfig, RecoveryConfig
from ddiloco.engine import records
from ddiloco.engine._data.claims import DataClaimer
from ddiloco.engine._interfaces.arrays import LearnerArrays
from ddiloco.engine._learner import (
  early_dispatch,
  next_versions,
  older_computes,
  transfer,
)
from ddiloco.engine._learner.dismissal import DismissalWatch
from ddiloco.engine._learner.pacing import CheckpointPace
from ddiloco.engine._learner.training import TrainingMeter, relate_errors
from ddiloco.engine._objects import parts as parts_lib
from ddiloco.engine._objects import prefetching
from ddiloco.engine._run import search
from ddiloco.engine._run.steering import SettingsTracker
from ddiloco.engine.actor import Lane, TapeWriter, Work
from ddiloco.engine.ports import (
  Call,
  DamagedRun,
  ExchangeError,
  Item,
  Job,
  Ready,
)
from ddiloco.protocol import keys, messages
from ddiloco.protocol._backlog import downloads
from ddiloco.protocol.learner_options import (
  CaughtUp,
  Give,
  Snapshot,
  TransferAsked,
  TransferEnded,
)
from ddiloco.protocol.learner_types import (
  AnswerFailed,
  AnswerWritten,
  ApplyFragments,
  Checkpoint,
  CommitSeen,
  Encode,
  Fetch,
  Fetched,
  FetchFailed,
  LearnerState,
  Settle,
  Step,
  StepDone,
)
from ddiloco.protocol.messages import Commit, FragmentState, PartRef, Training
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.snapshots import LearnerSnapshot
from ddiloco.types import Apply, Refusal

# Called with the state and its position; returns once both are on disk.
SaveCheckpoint = Callable[[Any, dict[str, Any]], str | None]  # why it failed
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
    With `prefetch`, a poll for a commit may read the round's versions too.
    """
    self.arrays = arrays
    self._rules, self._settings = rules, pilot
    self._learner, self._incarnation = learner, incarnation
    self._tape, self._now_ns = tape, now_ns
    self._save_checkpoint, self._ended = save_checkpoint, ended
    self._claimer, self._part_bytes = dealer, state_part_bytes
    self._before_step = before_step
    self._watcher = None
    if may_end_early is not None:
      self._watcher = early_dispatch.StepWatcher(now_ns, may_end_early)
    self.last_computed: tuple[int, Any] = 0, {}  # a step, and its metrics
    self._previous, commit = newest
    self._newest = commit
    self._prefetch = prefetch and rules.apply is not Apply.OWN
    self._next_versions = next_versions.NextVersions(rules)
    self._refs = {p: {s.version: s} for p, s in enumerate(commit.fragments)}
    self._fetched = dict.fromkeys(self._refs, 0)  # or asked for
    self._arrived: dict[int, int] = {}  # the newest download, by fragment
    self._read_ahead: dict[int, Item] = {}  # commits not looked for yet
    self._at_once = 1  # commits to read together next time
    self._misses = 0  # polls in a row that have found no commit
    self._exchange_ns = 0
    self._meter = TrainingMeter(len(commit.fragments))
    self.dismissal = DismissalWatch(learner, incarnation, rules)
    self.dismissal.note_commit(commit)
    # At most one copy waits for the tape, and one for the disk: a newer one
    # takes its place. Else a slow disk fills the memory, and delays the end.
    self._unrecorded: collections.deque = collections.deque(maxlen=1)
    self._unsaved: collections.deque = collections.deque(maxlen=1)
    self._saving = False  # a job that will take it is on its way
    self._queued = False  # a job that will save it waits in its lane
    self._pace = CheckpointPace(checkpoint_share)
    self._donor_timeout_ns = seconds_to_ns(donor_timeout_s)
    self._snapshotting = False  # one is on its way
    self._asked: frozenset[str] = frozenset()  # requests found before

  # --- Commands -------------------------------------------------------------

  def perform(self, command: Any) -> Work | None:
    """Dispatches a command's array work; returns what is left to do."""
    begin_ns = self._now_ns()
    work = None
    match command:
      case Step():
        self._before_step()
        result = self.arrays.step(command)
        exchange_ns, self._exchange_ns = self._exchange_ns, 0
        step = self._finish_step(command, result, exchange_ns, self._now_ns())
        return Work(Lane.COMPUTE, step)
      case Fetch():
        # Taken now: polls of later commits, which may be faster, drop them.
        refs = {p: self._refs[p][command.round] for p in command.fragments}
        self._fetched |= dict.fromkeys(refs, command.round)
        self._drop_replaced(command)
        found = self._next_versions.get_found()
        work = Work(Lane.PARALLEL, self._fetch(command.round, refs, found))
      case ApplyFragments():
        self.arrays.apply(command)
        self._meter.restart(command.fragments, command.kept_steps)
      case Encode():
        offer = self.offer(command, self.arrays.encode(command))
        failed = functools.partial(AnswerFailed, command.round, command.attempt)
        work = self._after_tape(Lane.PARALLEL, offer, failed)
      case Settle():
        self.arrays.settle(command)
        self._meter.settle(command.round)
      case Checkpoint() if self._checkpoint_is_due():
        state = self.arrays.copy_state(self._ended())
        self._unrecorded.append((command, state))
        if not self._saving:  # else jobs pile up where the store is slow
          self._saving = True
          work = Work(Lane.ORDERED, self._record_checkpoint())
      case Give():
        gift = self._give(command, self.arrays.copy_state())
        ended = TransferEnded(command.nonce)
        work = self._after_tape(Lane.CHECKPOINT, gift, lambda why: ended)
      case Snapshot() if not self._snapshotting:
        # Where the store is too slow for it, the next one has this learner.
        self._snapshotting = True
        order = self._claimer and self._claimer.known
        snapshot = self._snapshot(command, self.arrays.capture(), order)
        work = self._after_tape(Lane.CHECKPOINT, snapshot, self._no_snapshot)
    if not (self._watcher and self._watcher.is_ahead):  # else it cost nothing
      self._exchange_ns += self._now_ns() - begin_ns
    return work

  def _finish_step(
    self, command: Step, result: Any, exchange_ns: int, dispatched_ns: int
  ) -> Job:
    self.arrays.prefetch(command.first_sample + result.samples)
    read_loss = functools.partial(self._read_loss, command.step, result)
    if self._watcher is None:
      yield Ready(result.metrics)
      loss, late_loss = read_loss(), None
    else:
      step = command.step, dispatched_ns, result.metrics, read_loss
      waiting = self._watcher.wait(early_dispatch.Dispatched(*step))
      loss, late_loss = yield from waiting
    dealt = self._claimer and self._claimer.hand_over(command.step)
    done = StepDone(
      command.step, result.tokens, result.samples, loss, exchange_ns, dealt
    )
    if late_loss is not None:
      self._tape.complete_later(done, early_dispatch.add_loss(done, late_loss))
    return done

  def _read_loss(self, step: int, result: Any) -> float:
    """Takes the metrics of each step once, in order, when it is computed."""
    loss = self.arrays.finish(result)
    self.last_computed = step, self.arrays.last_metrics
    self._meter.add_step(self.arrays.last_metrics)
    return loss

  def _after_tape(
    self, lane: Lane, job: Job, failed: Callable[[str], Any]
  ) -> Work:
    """Runs a job after flushing the tape, so that a replay knows its cause.

    `failed` gives the event for a tape that cannot be written.
    """
    needed = self._tape.recorded

    def record() -> Job:
      try:
        yield from self._tape.flush(needed)
      except ExchangeError as error:
        return failed(str(error))
      return Work(lane, job)

    return Work(Lane.ORDERED, record())

  def _record_checkpoint(self) -> Job:
    """Flushes the tape first: a replay must know what later lives restore."""
    self._saving = False  # before it looks: what comes next needs a job
    try:
      waiting = self._unrecorded.popleft()
      yield from self._tape.flush()
    except (IndexError, ExchangeError):
      return None  # replaced by a newer one, or the next one will do
    self._unsaved.append(waiting)
    if self._queued:  # more jobs would keep transfers and snapshots waiting
      return None
    self._queued = True
    return Work(Lane.CHECKPOINT, self._checkpoint())

  def _checkpoint_is_due(self) -> bool:
    """Whether to write one now; the last one of a life is always written."""
    if self._save_checkpoint is None or self.dismissal.reason:
      return False
    return self._ended() or self._pace.is_due(self._now_ns())

  def _checkpoint(self) -> Job:
    self._queued = False  # before it looks: what comes next needs a job
    if not self._unsaved:
      return  # an earlier job has saved it
    command, copy = self._unsaved.popleft()
    if not self._checkpoint_is_due():
      return  # it was copied during a write that has turned out to be long
    yield Ready(copy)
    if self.arrays.is_finite(copy):  # else the one before is worth more
      position = {
        "run_id": self._rules.run_id,
        "incarnation": self._incarnation,
        "step": command.step,
        "seen": command.seen,
        "next_sample": command.next_sample,
      }
      self._pace.begin(self._now_ns())
      failure = self._save_checkpoint(copy, position)
      yield Ready({})  # a simulation lets the time of the write pass here
      self._pace.end(self._now_ns(), failed=bool(failure))

  # --- Transfers to peers ---------------------------------------------------

  def poll_transfers(self) -> Job:
    """Looks for new requests for this learner's state; returns their events."""
    listed = yield Call("list", (keys.transfers(self._learner),))
    requests = {name for name in listed if keys.transfer_ends(name)}
    events = []
    for name in sorted(requests - self._asked):
      item = yield Call("get", (name,))
      _, recipient, nonce = keys.transfer_ends(name)
      request = records.read_record(messages.TransferRequest, item)
      if request and request.run_id == self._rules.run_id:
        events.append(TransferAsked(recipient, nonce, request.seen))
    self._asked = frozenset(requests)
    return tuple(events)

  def _give(self, command: Give, copy: Any) -> Job:
    yield Ready(copy)
    travel, wanted = self.arrays.travel, False
    ends = self._learner, command.recipient, command.nonce

    def header(parts: tuple[PartRef, ...]) -> messages.TransferHeader:
      return messages.TransferHeader(
        run_id=self._rules.run_id,
        learner=self._learner,
        incarnation=self._incarnation,
        step=command.step,
        seen=command.seen,
        state=travel.digest,
        parts=parts,
      )

    if self.arrays.is_finite(copy) and not self.dismissal.is_doubtful:
      with contextlib.suppress(ExchangeError):  # the next one is asked
        wanted = yield from transfer.give(
          ends,
          older_computes.serialize(travel, copy),
          travel.num_bytes,
          header,
          part_bytes=self._part_bytes,
          timeout_ns=self._donor_timeout_ns,
          ended=self._ended,
        )
    if not wanted:
      yield from transfer.clear(ends)
    return TransferEnded(command.nonce)

  # --- Snapshots ------------------------------------------------------------

  def _snapshot(self, command: Snapshot, captured: Any, order: Any) -> Job:
    yield Ready(captured.state)
    if self.arrays.is_finite(captured.state):
      layout = self.arrays.bytes
      where = keys.snapshot(command.round), self._learner, self._incarnation
      name = functools.partial(keys.snapshot_part, *where)
      with contextlib.suppress(ExchangeError):  # it is left out
        if order is not None:
          key = keys.data_order_copy(*where[:2])
          copy = key, messages.encode(order)
          yield Call("put", copy, durable=True, aside=True)
        data = older_computes.serialize(layout, captured)
        size = layout.num_bytes(captured.attempts)
        parts = yield from parts_lib.write(name, data, size, self._part_bytes)
        header = LearnerSnapshot(
          run_id=self._rules.run_id,
          round=command.round,
          state=command.state,
          attempts=captured.attempts,
          shapes=layout.digest,
          parts=parts,
        )
        data = messages.encode(header)
        yield Call("put", (keys.snapshot_header(*where), data), durable=True)
    self._snapshotting = False

  def _no_snapshot(self, why: str) -> None:
    self._snapshotting = False

  # --- Answers --------------------------------------------------------------

  def offer(self, command: Encode, encoded: Any) -> Job:
    """Writes an answer whose arrays are dispatched, if it is finite."""
    # Taken now: further steps and commits change both.
    figures = self._meter.describe(command), self.arrays.get_errors(command)
    return self._offer(command, encoded, *figures)

  def _offer(
    self,
    command: Encode,
    encoded: Any,
    training: Training,
    errors: Sequence[SupportsFloat],
  ) -> Job:
    t, n = command.round, command.attempt
    try:
      yield Ready(encoded)
      norms = self.arrays.norms(encoded)
      if norms is None:
        return AnswerFailed(t, n, "refused by its learner", Refusal.NON_FINITE)
      error = relate_errors(errors, norms)
      training = replace(training, compression_error=error)
      self.dismissal.note_update(command, norms, training)
      data = self.arrays.part(encoded)
      written = yield from self._put_answer(command, data, training)
    except ExchangeError as error:
      return AnswerFailed(t, n, str(error))
    return AnswerWritten(t, n, written)

  def _put_answer(
    self, command: Encode, data: bytes, training: Training
  ) -> Job:
    """Writes an answer as one value; returns its size."""
    t, n = command.round, command.attempt
    life = (t, self._learner, self._incarnation, n)
    header = messages.AnswerHeader(
      run_id=self._rules.run_id,
      round=t,
      learner=self._learner,
      incarnation=self._incarnation,
      attempt=n,
      contributions=command.contributions,
      layout=self._rules.layout,
      codec=self._rules.codec,
      parts=(records.part_ref(data),),
      step_ns=command.step_ns,
      fetch_ns=command.fetch_ns,
      life_steps=command.life_steps,
      life_tokens=command.life_tokens,
      final=command.final or UNSET,
      training=UNSET if training == Training() else training,
      exempt=self._rules.exempt or UNSET,
      timing=command.timing or UNSET,
    )
    value = messages.encode_answer(header, data)
    yield Call("put", (keys.answer_header(*life), value))
    return len(value)

  # --- Commits --------------------------------------------------------------

  def poll(self, t: int) -> Job:
    """Looks for the commit of round t: `CommitSeen`, or None."""
    if t not in self._read_ahead:
      job = records.read_ahead(t, self._at_once, self._rules.schedule)
      if self._prefetch:
        job = self._next_versions.poll(job, t, self._newest)
      self._read_ahead = yield from job
      read_count = len(self._read_ahead)
      next_count = 2 * read_count if read_count == self._at_once else read_count
      if self._misses > 1:
        next_count = 1  # A learner that had to wait is not behind.
      self._misses = 0 if read_count else self._misses + 1
      self._at_once = min(max(next_count, 1), records.READ_AHEAD_MAX)
    item = self._read_ahead.pop(t, None)
    if item is None or item.value == SWEPT:
      return None
    commit, digest = records.read_commit(item.value, t, self._rules.run_id)
    if commit.previous != self._previous:
      raise DamagedRun(
        f"commit {t} follows a commit with digest {commit.previous[:12]}, "
        f"but this learner has seen {self._previous[:12]}: the exchange holds "
        "two histories. Was it restored from a copy? Start from one history "
        "or use a new exchange."
      )
    self._previous, self._newest = digest, commit
    for p in self._rules.schedule.fragments(t):
      self._add_ref(p, commit.fragments[p])
    self.dismissal.note_commit(commit)
    life = self._learner, self._incarnation
    counted = commit.counted_of(*life)
    reasons = {
      x.reason for x in commit.refused if (x.learner, x.incarnation) == life
    }
    return CommitSeen(
      round=t,
      epoch=commit.fragments[self._rules.schedule.fragments(t)[0]].epoch,
      counted_attempt=counted.attempt if counted else 0,
      run_tokens=commit.tokens,
      step_ns=commit.step_ns,
      late_ns=commit.late_ns,
      waited_ns=counted.waited_ns if counted else 0,
      bearing=self._settings and self._settings.bearing(commit),
      refused=not counted and Refusal.OUTLIER in reasons,
    )

  def _add_ref(self, p: int, ref: FragmentState) -> None:
    # The one before may still be on its way here, and what was asked for
    # is asked for again if it does not come; none other is wanted.
    refs = self._refs[p]
    wanted = refs.keys() & {max(refs), self._fetched[p]}
    self._refs[p] = {v: refs[v] for v in wanted} | {ref.version: ref}

  def catch_up(self, t: int) -> Job:
    """Looks past a missing commit t: `CaughtUp` if newer ones exist."""
    schedule = self._rules.schedule
    after = schedule.next_round(t)
    if (yield Call("get", (keys.commit(after),))) is None:
      return None
    newest = yield from search.newest_round(schedule, after)
    return (yield from self.skip_to(newest))

  def skip_to(self, t: int) -> Job:
    """Goes on from commit t, skipping those before it: `CaughtUp`."""
    item = yield Call("get", (keys.commit(t),))
    if item is None or item.value == SWEPT:
      return None
    commit, digest = records.read_commit(item.value, t, self._rules.run_id)
    self._previous, self._newest = digest, commit
    for p, ref in enumerate(commit.fragments):
      self._add_ref(p, ref)
    self.dismissal.note_commit(commit)
    bearing = self._settings and self._settings.bearing(commit)
    return CaughtUp(t, commit.versions, commit.tokens, bearing)

  def apply_last(self, state: LearnerState) -> Job:
    """Makes the anchors the newest commit seen, after the machine has ended."""
    t = state.seen
    item = yield Call("get", (keys.commit(t),))
    data = item.value if item else b""
    commit, _ = records.read_commit(data, t, self._rules.run_id)
    for p, ref in enumerate(commit.fragments):
      view = state.fragments[p]
      if view.borrowed or view.anchor != ref.version:
        event = yield from self._fetch(t, {p: ref}, {})
        if isinstance(event, FetchFailed):
          raise ExchangeError(
            f"round {t} cannot be read for its evaluation: {event.reason}"
          )
        self.arrays.apply(ApplyFragments(t, (p,)))

  def _drop_replaced(self, command: Fetch) -> None:
    """Frees the versions that the machine has dropped for a newer download.

    A fragment has one download at a time, so the machine knows of the last one.
    """
    if downloads.replaces_older(self._rules):
      for p in command.fragments:
        # A replay may have got a version at an attempt that failed in the run.
        if (t := self._arrived.get(p, 0)) < command.round:
          older_computes.drop_versions(self.arrays, p, before=t)

  def _fetch(
    self, t: int, refs: dict[int, FragmentState], found: dict[str, Item]
  ) -> Job:
    if found:
      yield Ready({})  # A simulation must finish the current transition first.
    arrays, downlink, read_bytes = self.arrays, self.arrays.downlink, 0
    try:
      for p, ref in refs.items():
        held = arrays.held(p)
        read = records.read_version(
          p, ref, downlink, held and held.ref.version, self._rules.schedule
        )
        prefetched = next_versions.select(found, p, ref)
        read = prefetching.read_with(read, prefetched)
        params, payloads, size = yield from read
        if params is None:
          arrays.add(t, p, ref, held, payloads)
        else:
          params = records.add_steps(p, ref, params, payloads, downlink)
          arrays.place(t, p, ref, params)
        read_bytes += size
    except (ExchangeError, ValueError) as error:
      return FetchFailed(t, str(error))
    self._arrived.update(dict.fromkeys(refs, t))
    return Fetched(t, read_bytes)

"""Writes the syncer's part of snapshots, their manifests, and restore points.

A restore point is a snapshot without learners and without the outer state. Such
points are spaced by age.

Writing a 12 B model takes minutes, and holding one commit's fragments for
that long could double the syncer's memory. So each fragment is copied as it is
when its turn comes, in the order of the coming rounds. A writer that keeps up
with the rounds gets exactly the first commit's versions. A slower one gets some
later versions, and the manifest names them.

The first shard writes the point, and reads the fragments of other shards from
the store. `ddiloco restore` lists the last round whose merge a point
includes. Fragments are always of different rounds, so training continues from
such a point as from any commit.

A resume begins with the first commit that merges a new life of a learner, if no
learner that was merged lately is still training. That commit waits for a point
of the commit before it. So this point is exact, and it is complete before the
resume can change the model. Whichever shard has that commit writes it.

The syncer reads a point back before it deletes an older one, unless all places
are taken. Learners take no part, and nothing crosses their links.

A resume's wait has not been timed for a large model. If a syncer keeps running
while several learners are killed, the first that returns alone gets no point.
"""

import logging
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco.config import SnapshotConfig
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import jobs, records, snapshots
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.ports import Job, Pause, side_by_side
from ddiloco.engine.syncer import upkeep
from ddiloco.engine.syncer.history import CommitHistory
from ddiloco.engine.syncer.model import GlobalModel
from ddiloco.protocol import keys, messages, numbering, restore_points, wire
from ddiloco.protocol.messages import Commit, FragmentState
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.snapshots import Manifest, with_bytes, with_fragments
from ddiloco.protocol.syncer_types import Snapshot
from ddiloco.store.interface import ExchangeError

_LOOKS_A_PERIOD = 60
_LOOKS_A_DOUBLING = 8  # of the training time, for the early points
_PAUSE_NS = SECOND_NS // 10
_ATTEMPTS_A_PERIOD = 6
_LOOKS_AN_ATTEMPT = 100
_RESUME_ATTEMPTS = 3  # After those, the run goes on without this point.
_LATELY_INTERVALS = 2
_BATCH_BYTES = 32 << 20  # of small fragments that are written side by side
_READS_MAX = 5  # of a fragment whose version is replaced while it is read


class Syncer(Protocol):
  """What a syncer has in memory. Its other threads go on committing."""

  @property
  def newest(self) -> Commit:
    """The newest commit that it knows."""

  def is_loading(self) -> bool:
    """Whether it has yet to read some of its fragments."""

  def read_params(self, p: int, ref: FragmentState) -> Job[bytes]:
    """Returns the parameters of any shard's fragment."""


class PointWriter:
  """Takes a run's restore points, during one incarnation of a shard."""

  def __init__(
    self,
    syncer: Syncer,
    schedule: Schedule,
    ages: Sequence[int],
    first_round: int,
    has_left: Callable[[int, int], bool],
    log: logging.Logger,
  ) -> None:
    """Takes the ages in ns, and the round at which the run began.

    `has_left` takes a learner and one of its lives.
    """
    self._has_left, self._begun = has_left, syncer.newest.round
    self._syncer, self._schedule, self._ages = syncer, schedule, ages
    self._first_round, self._log = first_round, log
    self._points: dict[int, int] | None = None  # training times, by round
    self._last_look: dict[int, int] = {}  # likewise; empty before the first
    self._merged: dict[int, tuple[int, int]] = {}  # life and round, by learner
    self._writing = threading.Lock()  # held by the job that may write a point

  def keep_points(self) -> Job[None]:
    """Takes a point whenever one is due, for as long as the syncer runs."""
    while True:
      trained_ns = max(self._last_look.values(), default=0)
      wait_ns = max(trained_ns // _LOOKS_A_DOUBLING, _PAUSE_NS)
      yield Pause(min(wait_ns, self._ages[0] // _LOOKS_A_PERIOD))
      if self._syncer.newest.round == self._begun or self._syncer.is_loading():
        continue
      if not (yield from self._attempt(self._take_if_due())):
        wait_ns *= _LOOKS_AN_ATTEMPT
        yield Pause(min(wait_ns, self._ages[0] // _ATTEMPTS_A_PERIOD))

  def guard_resume(self, commit: Commit) -> Job[None]:
    """Takes a point of the newest commit, if this next one begins a resume."""
    before = self._syncer.newest
    if before.round > self._begun:  # It may be another shard's.
      self._note_merged(before)
    if before.round > self._first_round and self._is_resume(before, commit):
      for _ in range(_RESUME_ATTEMPTS):
        take = jobs.aside(self._take_before_resume(before))
        if (yield from self._attempt(take)):
          break
        yield Pause(SECOND_NS)
    self._note_merged(commit)

  def _note_merged(self, commit: Commit) -> None:
    for item in commit.counted:
      self._merged[item.learner] = item.incarnation, commit.round

  def _is_resume(self, before: Commit, commit: Commit) -> bool:
    known = {(x.learner, x.incarnation) for x in before.progress if x.steps}
    if all((x.learner, x.incarnation) in known for x in commit.counted):
      return False
    lives = {x.learner: x.incarnation for x in commit.progress}
    since = commit.round - _LATELY_INTERVALS * self._schedule.interval
    return not any(
      t > since and lives.get(m) == life and not self._has_left(m, life)
      for m, (life, t) in self._merged.items()
    )

  def _attempt(self, job: Job[None]) -> Job[bool]:
    """Returns whether a job that may take a point has succeeded."""
    try:
      yield from job
    except (ExchangeError, ValueError) as error:
      self._points = None
      self._log.warning(
        "a restore point failed; the earlier ones are kept: %s", error
      )
      return False
    return True

  def _take_if_due(self) -> Job[None]:
    if not self._writing.acquire(blocking=False):
      return
    try:
      if (points := self._points) is None:
        points = self._points = (yield from jobs.aside(_read_points())).times
      commit = self._syncer.newest
      now_ns = self._advance_clock(points, commit)
      take = self._take(commit, now_ns, before_resume=False)
      if restore_points.is_due(points, now_ns, self._ages):
        yield from take
      elif now_ns < self._ages[0] and restore_points.has_doubled(
        points, self._first_round, commit.round, self._schedule.interval
      ):
        # The early points do not change the course of a short simulation.
        yield from jobs.aside(take)
    finally:
      self._writing.release()

  def _take_before_resume(self, commit: Commit) -> Job[None]:
    while self._syncer.is_loading() or not self._writing.acquire(False):
      yield Pause(_PAUSE_NS)
    try:
      self._last_look = {}  # Another shard may have taken the points since.
      now_ns = self._advance_clock((yield from _read_points()).times, commit)
      yield from self._take(commit, now_ns, before_resume=True)
    finally:
      self._writing.release()

  def _take(
    self, commit: Commit, trained_ns: int, *, before_resume: bool
  ) -> Job[None]:
    t, (points, resumes) = commit.round, (yield from _read_points())
    kept = restore_points.choose_kept(
      points | {t: trained_ns},
      self._ages,
      resumes | {t} if before_resume else resumes,
    )
    # A syncer that keeps dying must not fill the exchange with unfinished ones.
    has_room = len(points.keys() - {t}) < restore_points.count_places(
      self._ages
    )
    yield from _delete_others(t, points if has_room else kept)
    yield from self._write(commit, trained_ns, before_resume)
    points, _ = yield from _read_points()
    if t not in points:
      raise ValueError("its manifest cannot be read back")
    self._points = {u: points[u] for u in sorted(kept & points.keys())}
    yield from _delete_others(t, kept)
    warmup = numbering.get_warmup(commit)
    self._log.info(
      "restore point of round %d, after %.1f h of training; kept: rounds %s",
      numbering.get_round(commit),
      trained_ns / SECOND_NS / 3600,
      ", ".join(str(numbering.count_rounds(warmup, u)) for u in sorted(kept)),
    )

  def _advance_clock(self, points: Mapping[int, int], commit: Commit) -> int:
    """Returns the training time, which is summed up from look to look.

    A momentary pace must not age the points, or they would be deleted early.
    """
    known = self._last_look or points
    now_ns = restore_points.compute_trained_ns(known, self._first_round, commit)
    if (
      not self._last_look
    ):  # The incarnation before took a point in every period.
      now_ns = min(now_ns, max(points.values(), default=0) + self._ages[0])
    self._last_look = {commit.round: now_ns}
    return now_ns

  def _write(
    self, commit: Commit, trained_ns: int, before_resume: bool
  ) -> Job[None]:
    prefix = keys.restore_point(commit.round)
    stored: dict[int, FragmentState] = {}
    manifest = Manifest(
      commit,
      commit.digest,
      learners=(),
      members=(),
      trained_ns=trained_ns,
      before_resume=before_resume or UNSET,
    )
    manifest = yield from snapshots.add_buffers(manifest)
    batches = _list_batches(self._schedule, commit)
    for batch in batches:
      stored |= yield from self._write_fragments(prefix, batch)
    refs = [stored[p] for p in range(len(stored))]
    yield from upkeep.copy_data_order(keys.data_order_copy(prefix, 0))
    members = yield from records.read_members(commit.run_id)
    for batch in batches:
      yield Pause(0)  # An incarnation that has ended stops here.
      reads = [snapshots.read_fragment(prefix, p, refs[p]) for p in batch]
      yield from side_by_side(reads)
    data = messages.encode(
      with_fragments(replace(manifest, members=members), refs)
    )
    yield from jobs.put(keys.manifest(prefix), data, durable=True)

  def _write_fragments(
    self, prefix: str, batch: Sequence[int]
  ) -> Job[dict[int, FragmentState]]:
    stored, values = {}, {}
    for p in batch:
      ref, params = yield from self._read_params(p)
      values[keys.snapshot_params(prefix, p)] = params
      stored[p] = with_bytes(ref, params, outer=b"")
    yield from jobs.put_all(values, durable=True)
    return stored

  def _read_params(self, p: int) -> Job[tuple[FragmentState, bytes]]:
    """Returns a fragment's newest version, and its parameters."""
    for _ in range(_READS_MAX):
      yield Pause(0)
      ref = self._syncer.newest.fragments[p]
      try:
        params = yield from self._syncer.read_params(p, ref)
      except ValueError as error:
        why = str(error)
      else:
        if wire.matches(params, ref.params_checksum):
          return ref, params
        why = f"fragment {p} does not match its version {ref.version}"
      yield Pause(_PAUSE_NS)
    raise ValueError(why)


def _list_batches(schedule: Schedule, commit: Commit) -> list[list[int]]:
  """Groups the fragments in the order of the coming rounds."""
  batches: list[list[int]] = []
  room = 0
  for t in schedule.ahead(commit.round):
    for p in schedule.fragments(t):
      size = commit.fragments[p].params_bytes
      if not batches or size > room:
        batches.append([])
        room = _BATCH_BYTES
      batches[-1].append(p)
      room -= size
  return batches


class _Points(NamedTuple):
  """The complete points of a run."""

  times: dict[int, int]  # their training times, by round
  resumes: set[int]  # the rounds of those that were taken before a resume


def _read_points() -> Job[_Points]:
  manifests = yield from snapshots.read_restore_points()
  return _Points(
    {x.commit.round: x.trained_ns or 0 for x in manifests},
    {x.commit.round for x in manifests if x.before_resume},
  )


def _delete_others(before: int, kept: Collection[int]) -> Job[None]:
  """Deletes the points before a round, complete or not, that are not kept."""
  names = yield from jobs.list_keys(keys.RESTORE_POINTS)
  rounds = {x[0] for x in map(keys.restore_point_round, names) if x}
  for t in sorted(rounds - set(kept)):
    if t < before:
      # What is no longer whole must not look so.
      yield from jobs.delete(keys.manifest(keys.restore_point(t)))
      yield from jobs.delete_prefix(keys.restore_point(t))


class SnapshotWriter:
  """Writes one snapshot at a time, and skips those that are due meanwhile."""

  def __init__(
    self,
    options: SnapshotConfig,
    model: GlobalModel,
    history: CommitHistory,
    say: Callable[[str], None],
  ) -> None:
    self._options, self._say = options, say
    self._model, self._history = model, history
    self._is_writing = False

  def start(self, command: Snapshot) -> Work | None:
    """Holds on to a commit's versions; returns the work of writing them."""
    if self._is_writing:
      warmup = numbering.get_warmup(self._history.newest)
      t = numbering.count_rounds(warmup, command.round)
      self._say(
        f"no snapshot of round {t}: the one before is still being written"
      )
      return None
    self._is_writing = True
    model, missing = self._model, self._model.list_missing()
    held = {p: x for p, x in model.arrays.capture().items() if p not in missing}
    commit, digest = self._history.get(command.round)
    refs = commit.fragments
    # What may be deleted soon comes first: other shards' oldest versions.
    order = sorted(range(len(refs)), key=lambda p: (p in held, refs[p].version))
    reads = {p: model.read_version(p, refs[p], held.get(p)) for p in order}
    write = snapshots.write_rest(
      commit, digest, reads, command.learners, self._options
    )
    return Work(Lane.CHECKPOINT, self._snapshot(write))

  def _snapshot(self, write: Job[str]) -> Job[None]:
    outcome = yield from write
    self._is_writing = False
    self._say(outcome)

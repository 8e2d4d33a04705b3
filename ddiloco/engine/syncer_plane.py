"""Carries out the syncer's commands: inspects, merges, stores, commits."""

import contextlib
import logging
from collections.abc import Callable
from typing import Any

from ddiloco.config import SnapshotConfig, _steerable
from ddiloco.engine import records, snapshots
from ddiloco.engine._interfaces import store
from ddiloco.engine._interfaces.arrays import SyncerArrays
from ddiloco.engine._objects import commit_copies, prefetching, updates
from ddiloco.engine._syncer import (
  background,
  repair,
  restore_points,
  storage,
  takeover,
)
from ddiloco.engine.actor import Lane, TapeWriter, Work
from ddiloco.engine.ports import (
  Call,
  DamagedCommit,
  ExchangeError,
  Job,
  Ready,
  side_by_side,
)
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol._restore_points import ages as ages_lib
from ddiloco.protocol._steering import course
from ddiloco.protocol._versions import formats
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import (
  AnswerHeader,
  Commit,
  FragmentState,
  Genesis,
  PartRef,
  Settings,
)
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.rules import COMPLETED, Rules, Stop, StopRequested
from ddiloco.protocol.syncer import OVERTAKEN
from ddiloco.protocol.syncer_types import (
  AnswerChecked,
  AnswerGarbled,
  AnswerSeen,
  AskRule,
  Check,
  Committed,
  Drop,
  Followed,
  MemberSeen,
  Merge,
  Snapshot,
  Sweep,
  WriteCommit,
)
from ddiloco.types import WIRE_FORMAT, Refusal

_PILED_ANSWERS = 32  # If one listing finds more, only the newest are read.


class SyncerPlane:
  """One life of the syncer, or of a shard of it; its work in the exchange."""

  def __init__(
    self,
    *,
    arrays: SyncerArrays,
    rules: Rules,
    epoch: int,
    tape: TapeWriter,
    snapshot: SnapshotConfig,
    say: Callable[[str], None] = lambda line: None,
    scratch: Callable[[], SyncerArrays] | None = None,
    genesis: Genesis | None = None,
    ask_rule: Callable[[int], Job] | None = None,
    prefetch: bool = False,
  ):
    """Takes a `SyncerArrays`, or a `NullSyncerArrays`; `say` gets news.

    `scratch` makes further, empty arrays. With it, a run that has encoded steps
    stores its state in the background (see `background`). With the run's
    `genesis`, merges follow the run's settings instead of the arrays' config.
    `ask_rule` makes the job that asks `sync.close_rule` about a round.
    With `prefetch`, a listing of updates may read the expected ones too.
    """
    self.arrays = arrays
    self._rules, self._epoch, self._tape = rules, epoch, tape
    self._owned = rules.owned(epoch)
    # Of those found, until they are checked; None: taken care of.
    self._answers: dict[AnswerId, tuple[AnswerHeader, bytes | None] | None] = {}
    self._looks = 0  # for answers
    self._senders: dict[int, AnswerId] = {}  # each learner's newest update
    self._prefetcher = None
    if prefetch:
      self._prefetcher = prefetching.Prefetcher(rules.schedule)
    self._newer: set[int] = set()  # learners reported as of a newer release
    self._members: dict[int, tuple[int, int, bool]] = {}
    self._fragments: tuple[FragmentState, ...] = ()  # the newest versions
    self._commits: dict[int, tuple[Commit, str]] = {}  # the newest ones
    self._snapshot_options, self._say = snapshot, say
    self._snapshotting = False  # one is on its way
    self._scratch, self._ask_rule = scratch, ask_rule
    self._storage: storage.Storage
    if scratch is not None and rules.full_every:
      self._storage = storage.BackgroundStorage(arrays, rules, epoch, say)
    else:
      # Commits are made one at a time. Long uploads, and those of different
      # shards, must not wait for that.
      is_lean = scratch is None and rules.shards == 1
      self._storage = storage.InlineStorage(arrays, rules, epoch, is_lean)
    self._parts: dict[AnswerId, tuple[PartRef, ...]] = {}  # of checked answers
    self._loader: takeover.Loader | None = None
    self.newest: Commit | None = None
    self._record = b""  # of this life's newest commit
    self._started = {}  # the settings that the run began with
    self._genesis: Genesis | None = None
    if genesis is not None:
      self._follow(genesis)

  def _follow(self, genesis: Genesis) -> None:
    self._genesis = genesis
    self._started = _steerable.stored_values(genesis.config)

  def _outer_settings(self, t: int) -> Settings:
    """The outer learning rate and schedule of round t."""
    values = dict(self._started)
    if self.newest is not None:
      values |= course.in_force(course.of(self.newest), t)
    return tuple((x, values[x]) for x in _steerable.OUTER if x in values)

  # --- State ----------------------------------------------------------------

  def initialise(self) -> Job:
    """Stores round 0's fragments; returns their records."""
    states = []
    inline = storage.InlineStorage(self.arrays, self._rules, self._epoch)
    for p, fragment in self.arrays.create(self._owned):
      states.append((yield from inline.store_version(0, p, fragment, None)))
    self._fragments = tuple(states)
    return self._fragments

  def start_run(self, first: Commit, digest: str) -> None:
    """Goes on from the commit 0 that names the fragments of `initialise`."""
    self._follow(first.genesis)
    self._know(first, digest)

  def warm_up(self) -> None:
    """Compiles the merge with the settings of the next round."""
    t = self._rules.schedule.next_round(self.newest.round)
    self.arrays.steer(self._outer_settings(t))
    self.arrays.warm_up()

  def load(self, commit: Commit, digest: str) -> Job:
    """Goes on from a commit: parameters and outer states."""
    jobs = [
      records.read_fragment(p, commit.fragments[p], self.arrays.downlink)
      for p in self._owned
    ]
    try:
      fragments = yield from side_by_side(jobs)
      for p, stored in zip(self._owned, fragments, strict=True):
        self.arrays.load(p, *stored)
    except ValueError as error:
      raise DamagedCommit(
        commit.round, f"cannot continue from commit {commit.round}: {error}"
      ) from error
    self.arrays.keep(self._owned)
    self._fragments = commit.fragments
    self._know(commit, digest)

  def load_later(self, commit: Commit, digest: str) -> list[Job]:
    """Goes on from a commit at once; returns the jobs that load its arrays."""
    self.arrays.keep(self._owned)
    self._fragments = commit.fragments
    self._know(commit, digest)
    what = commit, self._owned, self._rules.schedule
    self._loader = takeover.Loader(*what, self._load_fragment)
    return self._loader.jobs()

  def _load_fragment(self, p: int, ref: FragmentState) -> Job:
    found = yield from self._recover(p, ref)
    self.arrays.load(p, found.params, found.outer)
    self._storage.note_stored(p, found.stored)

  def _recover(self, p: int, ref: FragmentState) -> Job:
    """Reads a version, recomputing its outer state if that is not stored."""
    found = yield from background.read_fragment(p, ref, self._scratch())
    if found.warning:
      self._say(f"warning: {found.warning}")
    return found

  def is_loading(self) -> bool:
    """Whether some fragments of a large model have yet to be read."""
    return self._loader is not None and bool(self._loader.missing)

  def store_in_full(self, p: int, ref: FragmentState) -> Job:
    """Stores a version from memory; returns False if it has been replaced."""
    return self._storage.store_in_full(p, ref, self.arrays.capture()[p])

  def upkeep(self, log: logging.Logger) -> list[Job]:
    """The jobs that keep the run recoverable, to be run beside the rounds."""
    rules, origin = self._rules, self._genesis.origin
    who = self, rules, self._epoch
    jobs = [repair.Repairer(*who, self.arrays.downlink, log).keep_intact()]
    ages = ages_lib.of_run(self._snapshot_options, self._genesis)
    if ages and rules.shard_of(self._epoch) == 0:
      when = rules.schedule, ages, origin.round if origin else 0
      jobs.append(restore_points.PointWriter(self, *when, log).keep_points())
    return jobs

  def read_fragment(self, p: int, ref: FragmentState) -> Job:
    """The bytes of any shard's newest version; see `write_fragment`."""
    held = {q: x for q, x in self.arrays.capture().items() if q == p}
    return self._captured(held, p, ref)

  def _finish(self) -> Job:
    """Stores the last versions in full: no later round will replace them."""
    missing = set(self._loader.missing) if self._loader else ()
    try:
      yield from self._tape.flush()
      for p, fragment in self.arrays.capture().items():
        if p not in missing:
          yield from self._storage.finish(p, self._fragments[p], fragment)
      if self._rules.shard_of(self._epoch) == 0:
        copy = repair.copy_data_order(keys.DATA_ORDER_COPY)
        yield from store.aside(copy)
    except ExchangeError as error:
      self._say(
        "warning: the final parameters are stored as encoded steps, but not "
        f"all of them in full: {error}"
      )

  # --- Commands -------------------------------------------------------------

  def perform(self, command: Any) -> Work | None:
    """Turns a command into the job that carries it out."""
    match command:
      case Check():
        # Taken now: the round's commit, which may be faster, forgets it.
        job = self._check(command.key, *self._answers[command.key])
        self._answers[command.key] = None
        return Work(Lane.PARALLEL, job)
      case AskRule():
        return Work(Lane.PARALLEL, self._ask_rule(command.round))
      case Drop():
        self.arrays.drop(command.key)
      case Merge():
        return Work(Lane.COMPUTE, self._merge(command))
      case WriteCommit():
        return Work(Lane.ORDERED, self._commit(command.commit))
      case Sweep():
        job = self._storage.after_commit(command, self._fragments)
        t = command.answers[-1]
        return Work(Lane.PARALLEL, self._after_commit(t, self._record, job))
      case Stop() if command.reason == COMPLETED and self._record:
        return Work(Lane.ORDERED, self._finish())
      case Snapshot() if self._snapshotting:
        self._say(
          f"no snapshot of round {command.round}: the one before is still "
          "being written"
        )
      case Snapshot():
        self._snapshotting = True
        # Taken now: the next commit replaces them.
        missing = set(self._loader.missing) if self._loader else ()
        held = self.arrays.capture().items()
        captured = {p: fragment for p, fragment in held if p not in missing}
        newest = self._commits[command.round]
        job = self._snapshot(command, captured, newest)
        return Work(Lane.CHECKPOINT, job)
    return None

  def _check(
    self, key: AnswerId, header: AnswerHeader, data: bytes | None
  ) -> Job:
    """Inspects an answer; `data` is its first part, if the header had it."""
    try:
      update = yield from updates.read(key, header.parts, data)
    except ExchangeError:
      update = Refusal.MISSING_PART
    if isinstance(update, Refusal):
      return AnswerChecked(key, update, ())
    due = [item.fragment for item in header.contributions]
    norms = self.arrays.inspect(key, due, update)
    if norms is None:
      return AnswerChecked(key, Refusal.NON_FINITE, ())
    self._parts[key] = header.parts
    return AnswerChecked(key, None, norms, self.arrays.get_peaks(key))

  def _merge(self, command: Merge) -> Job:
    self.arrays.steer(self._outer_settings(command.round))
    due = enumerate(command.counted[0].contributions)
    merges = [self._merge_fragment(command, i, x.fragment) for i, x in due]
    return (yield from self._storage.store_round(command.round, merges))

  def _merge_fragment(self, command: Merge, index: int, p: int) -> Job:
    """Computes the `index`-th fragment of a round: a `storage.Version`."""
    t, counted = command.round, command.counted
    if self._loader is not None:
      yield from self._loader.wait_for(p)
    fragment = self.arrays.merge(t, p, index, counted)
    yield Ready(fragment)
    parts = tuple(self._parts[AnswerId.of(t, item)] for item in counted)
    merged = counted, parts, self._outer_settings(t)
    link = messages.StepLink(self._rules.run_id, p, self._fragments[p], *merged)
    return storage.Version(fragment, link)

  def _commit(self, commit: Commit) -> Job:
    t, data = commit.round, messages.encode(commit)
    digest = wire.sha256(data)
    # The commit is created only once its versions and its log are stored.
    flush = self._tape.flush(vital=True)
    yield from side_by_side([*self._storage.take_writes(t), flush])
    record = keys.commit(t), data
    won = yield Call("put_if_absent", record, durable=True, vital=True)
    self.arrays.close(t, won)
    if won:
      self._fragments, self._record = commit.fragments, data
      self._know(commit, digest)
    # A copy of the keys: other threads add answers meanwhile.
    for known in (self._answers, self._parts):
      for key in [key for key in list(known) if key.round <= t]:
        known.pop(key, None)
    return Committed(t, won, digest)

  def _after_commit(self, t: int, record: bytes, sweep: Job) -> Job:
    """Copies a commit in place of this shard's previous one, and sweeps."""
    before = self._rules.schedule.previous_owned(t, self._rules.shards)
    with contextlib.suppress(ExchangeError):  # `repair` makes up for it
      yield from commit_copies.write(t, record)
      yield from commit_copies.delete([before])
    yield from sweep

  def _snapshot(
    self, command: Snapshot, captured: dict, newest: tuple[Commit, str]
  ) -> Job:
    states = newest[0].fragments
    # What may be gone soon comes first: other shards', and the oldest.
    order = sorted(
      range(len(states)), key=lambda p: (p in captured, states[p].version)
    )
    fragments = {p: self._captured(captured, p, states[p]) for p in order}
    news = yield from snapshots.write_rest(
      *newest, fragments, command.learners, self._snapshot_options
    )
    self._snapshotting = False
    self._say(news)

  def _captured(self, captured: dict, p: int, ref: FragmentState) -> Job:
    """A fragment's bytes as of a commit; another shard's are read for it."""
    if p in captured:  # packed when it is its turn
      return self.arrays.pack(captured.pop(p))[:2]
    if self._scratch is not None:
      found = yield from self._recover(p, ref)
      return found.params, found.outer
    return (yield from records.read_fragment(p, ref, self.arrays.downlink))

  def sweep_all(self, commit: Commit) -> Job:
    """Deletes what earlier lives left that this commit does not need."""
    yield from self._storage.delete_leftovers(commit)
    # Those of an interval: a life leaves no older one unswept.
    schedule = self._rules.schedule
    oldest = commit.round - 2 * schedule.interval
    rounds = schedule.ahead(oldest - schedule.interval)
    yield from storage.empty_commits(t for t in rounds if t > 0)

  # --- What to look for -----------------------------------------------------

  def poll_answers(self) -> Job:
    """Looks for new answers to this shard's rounds; returns work to read them.

    One listing finds them all, of learners never heard of too.
    """
    listing = self._storage.list_updates(max(self._commits, default=0))
    if self._prefetcher is None:
      names, found = (yield from listing), {}
    else:
      poll = self._prefetcher.poll(listing, self.newest, self._expect_answers)
      names, found = yield from poll
    # Taken after the listing: a round that was committed during it has
    # forgotten its answers, which would be read again.
    committed, new = max(self._commits, default=0), []
    for name in sorted({*names, *found}):
      key = keys.answer_of_header(name)
      if key is None or not self._rules.owns(self._epoch, key.round):
        continue
      self._senders[key.learner] = key  # The names are sorted by round.
      if key.round > committed and key not in self._answers:
        new.append(key)
    if self.is_loading() or len(new) > _PILED_ANSWERS:
      # Learners have renewed their answers while no syncer read them. Reading
      # every attempt would fill the memory, and delay what the rounds need.
      new = _newest_attempts(new, list(self._answers))
    self._answers |= dict.fromkeys(new)
    # The first one may close a round: each time it is another learner's.
    self._looks += 1
    first = self._looks % len(new) if new else 0
    order = new[first:] + new[:first]
    reads = [prefetching.read_with(self.read_answer(x), found) for x in order]
    return tuple(Work(Lane.PARALLEL, job) for job in reads)

  def _expect_answers(self) -> list[str]:
    """Returns the key of the next update of each recently active learner."""
    newest, rules = self.newest, self._rules
    # Every learner that keeps sending is included, even if it is always late.
    # Otherwise the others would gain a round trip on it.
    oldest = newest.round - rules.schedule.interval
    self._senders = {m: x for m, x in self._senders.items() if x.round > oldest}
    ahead = rules.schedule.ahead(newest.round)
    rounds = [t for t in ahead if rules.owns(self._epoch, t)]
    names = []
    for last in self._senders.values():
      if t := next((t for t in rounds if t > last.round), None):
        names.append(keys.answer_header(t, last.learner, last.incarnation, 1))
    return names

  def read_answer(self, key: AnswerId) -> Job:
    """Reads a new answer: `AnswerSeen`, or None if it is gone already."""
    try:
      item = yield Call("get", (keys.answer_header(*key),))
    except ExchangeError:
      item = None
    if item is None:  # swept, or to be looked for again
      self._answers.pop(key, None)
      return None
    self._note_newer(key.learner, item.value)
    try:
      header, part = updates.decode(item.value)
    except wire.WireError as error:
      return AnswerGarbled(key, error.reason)
    self._answers[key] = header, part
    return AnswerSeen(key, header)

  def _note_newer(self, learner: int, data: bytes) -> None:
    """Reports, once, a learner that runs a newer release."""
    number = wire.format_of(data) or 0
    if number > WIRE_FORMAT and learner not in self._newer:
      self._newer.add(learner)
      self._say(f"learner {learner} is ignored: {formats.too_new(number)}")

  def poll_commit(self, t: int) -> Job:
    """Looks for another syncer's commit of round t.

    Another shard's is followed. One of this shard's stops the life: answers may
    be swept before it has seen them, and nobody would answer a round again.
    """
    item = yield Call("get", (keys.commit(t),))
    if item is None:
      return None
    item = yield from commit_copies.replace_damaged(t, item)
    if item.value == SWEPT:  # 2 H rounds ago, this shard's among them
      return StopRequested(OVERTAKEN)
    commit, digest = records.read_commit(item.value, t, self._rules.run_id)
    if commit.epoch == self._epoch:
      return None
    if self._rules.owns(self._epoch, t):
      return StopRequested(OVERTAKEN)
    self._know(commit, digest)
    return Followed(commit, digest)

  def _know(self, commit: Commit, digest: str) -> None:
    """Keeps a commit for its snapshot, and the one before for a pending one."""
    before = self._rules.schedule.previous_round(commit.round)
    kept = {t: entry for t, entry in self._commits.items() if t == before}
    self._commits = kept | {commit.round: (commit, digest)}
    self.newest = commit

  def list_members(self) -> Job:
    """The newest life of every learner that ever joined."""
    lives = yield from records.list_lives()
    return tuple(lives.items())

  def poll_member(self, learner: int, incarnation: int) -> Job:
    """Looks whether a learner's record has changed."""
    item = yield Call("get", (keys.member(learner, incarnation),))
    self._note_newer(learner, item.value if item else b"")
    member = records.read_record(messages.Member, item)
    if member is None or member.run_id != self._rules.run_id:
      return None
    news = (incarnation, member.beat, member.left)
    if self._members.get(learner) == news:
      return None
    self._members[learner] = news
    return MemberSeen(learner, *news, member.timing or None)


def _newest_attempts(
  new: list[AnswerId], known: list[AnswerId]
) -> list[AnswerId]:
  """The new answers after which their learner has made no further attempt."""
  newest = {key[:2]: key for key in sorted([*new, *known])}
  return [key for key in new if newest[key[:2]] == key]

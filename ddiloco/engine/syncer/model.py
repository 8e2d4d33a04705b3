"""Creates, loads and reads the fragments that a syncer is responsible for.

A large model is loaded while the syncer is already merging. A syncer that takes
over a 12 B model reads about 200 GB. Its first round needs only one fragment,
so fragments are loaded in the order of their rounds, and a merge waits only for
its own. What the first round needs is loaded alone, so that it has the whole
link and all cores.

The other fragments follow three at a time. For each fragment, the syncer reads
the newest full version and repeats the merges since then from the stored
updates. With `codec.down_full_every` = 8, those are 3.5 merges on average. That
gives the outer state bit for bit, and the commit's checksums confirm it.

The parameters never depend on the stored updates, because they follow from the
steps. If an update is lost, only the outer state is approximate. If the outer
state is lost, it starts fresh. Snapshots and restores accept such states too,
and record the checksum of what they store.

The lease is renewed every 3 s and lasts at least `live.large_lease_s`, so
several late renewals in a row cause no take-over.

In a simulation of the flagship with merges of 0.35 s, the first commit comes
2.5 to 8.3 steps after the lease is claimed, for 0 to 7 repeated merges (`python
-m tests.sim.takeovers`). A standby counts the lease from when it saw the last
renewal, which is up to 0.25 s late. Rounds run at about half their usual pace
until all fragments are loaded.
"""

import collections
from collections.abc import Callable, Collection

from ddiloco.config.types import MILLISECOND_NS
from ddiloco.engine import jobs as jobs_lib
from ddiloco.engine import records
from ddiloco.engine.actor import SELDOM_NS
from ddiloco.engine.interfaces import Fragment, SyncerArrays
from ddiloco.engine.ports import Job, Pause, Tell, side_by_side
from ddiloco.engine.syncer import storage
from ddiloco.engine.syncer.history import CommitHistory
from ddiloco.engine.syncer.storage import (
  BackgroundStorage,
  InlineStorage,
  Storage,
)
from ddiloco.protocol import keys, numbering
from ddiloco.protocol import rounds as rounds_lib
from ddiloco.protocol.messages import Commit, FragmentState
from ddiloco.protocol.retention import version_after
from ddiloco.protocol.rules import Rules, StopRequested
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.syncer import OVERTAKEN
from ddiloco.store.interface import DamagedCommit, ExchangeError

_AT_ONCE = 3  # Each needs about five times its fragment's size in memory.
_LOOK_EVERY_NS = 10 * MILLISECOND_NS
_POLLS_A_LEASE, _POLL_MAX_NS = 20, 250 * MILLISECOND_NS


def choose_poll_ns(lease_ns: int) -> int:
  """The time between a standby's reads of the lease, while the run is busy."""
  return min(lease_ns // _POLLS_A_LEASE, _POLL_MAX_NS)


class Loader:
  """Loads the fragments of one commit."""

  def __init__(
    self,
    commit: Commit,
    owned: Collection[int],
    schedule: Schedule,
    load: Callable[[int, FragmentState], Job[None]],
  ) -> None:
    """Takes the job that loads one fragment, or raises `ValueError`."""
    self._commit, self._schedule, self._load = commit, schedule, load
    due = (
      p for t in schedule.ahead(commit.round) for p in schedule.fragments(t)
    )
    self._queue = collections.deque(p for p in due if p in owned)
    self.missing = set(self._queue)
    rounds = map(schedule.fragments, schedule.ahead(commit.round))
    needs = (self.missing.intersection(fragments) for fragments in rounds)
    self._first = next(filter(None, needs), set[int]())

  def jobs(self) -> list[Job[None]]:
    """The jobs to run beside the rounds."""
    return [
      self._load_queued() if i < len(self._first) else self._load_after_first()
      for i in range(_AT_ONCE)
    ]

  def wait_for(self, p: int) -> Job[None]:
    """Returns once a fragment is loaded."""
    while p in self.missing:
      yield Pause(_LOOK_EVERY_NS)

  def _load_after_first(self) -> Job[None]:
    for p in sorted(self._first):
      yield from self.wait_for(p)
    yield from self._load_queued()

  def _load_queued(self) -> Job[None]:
    while True:
      yield Pause(0)  # An incarnation that has ended stops here.
      try:
        p = self._queue.popleft()
      except IndexError:
        return
      try:
        if not (yield from self._load_one(p)):
          yield Tell(StopRequested(OVERTAKEN))
          return
        self.missing.remove(p)
      except ExchangeError:
        self._queue.appendleft(p)
        yield Pause(SELDOM_NS)

  def _load_one(self, p: int) -> Job[bool]:
    """Returns False if another syncer has moved on and deleted the version."""
    t, ref = self._commit.round, self._commit.fragments[p]
    try:
      yield from self._load(p, ref)
    except ValueError as error:
      after = version_after(ref.version, p, self._schedule)
      newer = map(
        keys.commit, rounds_lib.list_candidates(self._schedule, after)
      )
      if any((yield from jobs_lib.get_all(newer))):
        return False
      round_ = numbering.get_round(self._commit)
      why = f"cannot continue from round {round_}: {error}"
      raise DamagedCommit(t, why) from error
    return True


class GlobalModel:
  """The global parameters and the outer state, in memory and in the store."""

  def __init__(
    self,
    arrays: SyncerArrays,
    rules: Rules,
    epoch: int,
    history: CommitHistory,
    say: Callable[[str], None],
    make_scratch: Callable[[], SyncerArrays] | None,
    is_small: bool,
  ) -> None:
    """With `make_scratch`, the state is stored in the background.

    That function creates the empty arrays in which the state is recomputed.
    """
    self.arrays = arrays
    self._rules, self._epoch, self._owned = rules, epoch, rules.owned(epoch)
    self._history, self._say, self._make_scratch = history, say, make_scratch
    self.refs: tuple[FragmentState, ...] = ()  # of the committed versions
    self._loader: Loader | None = None
    self.storage: Storage
    # Commits are made one at a time. Long uploads, and those of different
    # shards, must not wait for that.
    is_lean = is_small and rules.shards == 1
    if make_scratch is not None and rules.full_every:
      self.storage = BackgroundStorage(arrays, rules, epoch, say, is_lean)
    else:
      self.storage = InlineStorage(arrays, rules, epoch, is_lean)

  @property
  def newest(self) -> Commit:
    """The newest commit, once the run has been created or loaded."""
    assert self._history.newest is not None
    return self._history.newest

  def advance(self, commit: Commit, digest: str) -> None:
    """Records that the arrays hold the versions of a commit."""
    self.refs = commit.fragments
    self._history.add(commit, digest)

  # --- Starting -------------------------------------------------------------

  def create(self) -> Job[tuple[FragmentState, ...]]:
    """Stores version 0 of every fragment; returns their records."""
    inline, refs = InlineStorage(self.arrays, self._rules, self._epoch), []
    for p, fragment in self.arrays.create(self._owned):
      refs.append((yield from inline.store_version(0, p, fragment, None)))
    self.refs = tuple(refs)
    return self.refs

  def load(self, commit: Commit, digest: str) -> Job[None]:
    """Reads the parameters and the outer state of a commit."""
    jobs = [
      records.read_fragment(p, commit.fragments[p], self.arrays.downlink)
      for p in self._owned
    ]
    try:
      fragments = yield from side_by_side(jobs)
      for p, (params, outer) in zip(self._owned, fragments, strict=True):
        self.arrays.load(p, params, outer)
    except ValueError as error:
      why = f"cannot continue from round {numbering.get_round(commit)}: {error}"
      raise DamagedCommit(commit.round, why) from error
    self.arrays.keep(self._owned)
    self.advance(commit, digest)

  def load_later(self, commit: Commit, digest: str) -> list[Job[None]]:
    """Continues from a commit at once; returns the jobs that load it."""
    self.arrays.keep(self._owned)
    self.advance(commit, digest)
    self._loader = Loader(
      commit, self._owned, self._rules.schedule, self._load_fragment
    )
    return self._loader.jobs()

  def _load_fragment(self, p: int, ref: FragmentState) -> Job[None]:
    found = yield from self._recover(p, ref)
    if found.lost_outer:  # The next syncer can then repeat this one's merges.
      yield from storage.mark_fresh(p, ref)
    self.arrays.load(p, found.params, found.outer)
    self.storage.note_stored(p, found.stored)

  def _recover(self, p: int, ref: FragmentState) -> Job[storage.Recovered]:
    """Reads a version, recomputing its outer state if that is not stored."""
    assert self._make_scratch is not None
    found = yield from storage.read_fragment(p, ref, self._make_scratch())
    if found.warning:
      self._say(f"warning: {found.warning}")
    return found

  def list_missing(self) -> set[int]:
    """Returns the fragments that have yet to be read."""
    return set(self._loader.missing) if self._loader else set()

  def is_loading(self) -> bool:
    """Returns whether any fragment has yet to be read."""
    return bool(self.list_missing())

  def wait_for(self, p: int) -> Job[None]:
    """Returns once fragment p has been read."""
    if self._loader is not None:
      yield from self._loader.wait_for(p)

  # --- Reading --------------------------------------------------------------

  def store_in_full(self, p: int, ref: FragmentState) -> Job[bool]:
    """Stores a version from memory; returns False if it has been replaced."""
    return self.storage.store_in_full(p, ref, self.arrays.capture()[p])

  def store_deferred(self, has_time: Callable[[], bool]) -> Job[None]:
    """Stores the newest versions whose outer state is only in memory."""
    for p in sorted(set(self._owned) - self.list_missing()):
      if not self.storage.has_state(p, self.refs[p]) and has_time():
        fragment = self.arrays.capture()[p]
        yield from self.storage.finish(p, self.refs[p], fragment)
    if has_time():
      yield from self.storage.delete_merged_updates()

  def read_params(self, p: int, ref: FragmentState) -> Job[bytes]:
    """Returns the parameters of any shard's newest version."""
    if (captured := self.arrays.capture().get(p)) is not None:
      return self.arrays.pack_params(captured)
    return (yield from records.read_params(p, ref, self.arrays.downlink))

  def read_version(
    self, p: int, ref: FragmentState, captured: Fragment | None
  ) -> Job[tuple[bytes, bytes]]:
    """Packs a version that was `captured`, or else reads it from the store."""
    if captured is not None:
      return self.arrays.pack(captured)[:2]
    if self._make_scratch is None:
      return (yield from records.read_fragment(p, ref, self.arrays.downlink))
    found = yield from self._recover(p, ref)
    return found.params, found.outer

"""The two ways in which a syncer keeps its state in the exchange.

`InlineStorage` writes the outer state before each commit. `BackgroundStorage`
writes only the encoded step by then (`background`). `model_size` chooses.
"""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, Protocol

from ddiloco.engine._interfaces import store
from ddiloco.engine._interfaces.arrays import Fragment, SyncerArrays
from ddiloco.engine._syncer import background
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.ports import ExchangeError, Job, side_by_side
from ddiloco.protocol import keys, messages, retention, wire
from ddiloco.protocol.messages import Commit, FragmentState, StepLink, StepRef
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.syncer_types import Merged, Sweep

_BLOCK_ROUNDS = 100  # The keys of their updates share a prefix.


class Version(NamedTuple):
  """A fragment after a merge, and what it was computed from."""

  number: int  # the global step at which the fragment was due
  fragment: Fragment
  link: StepLink


class Storage(Protocol):
  """Decides when versions are written, and when objects are deleted."""

  def store_round(
    self, t: int, merges: Iterable[Job[Version]]
  ) -> Job[Merged | Work]:
    """Runs a round's merges, and may write what its commit needs."""

  def take_writes(self, t: int) -> list[Job[None]]:
    """Returns the remaining writes that must succeed before commit t."""

  def after_commit(
    self, sweep: Sweep, refs: Sequence[FragmentState]
  ) -> Job[None]:
    """Returns the job that follows the commit of these versions."""

  def store_in_full(
    self, p: int, ref: FragmentState, fragment: Fragment
  ) -> Job[bool]:
    """Writes a committed version; returns False if `fragment` is another."""

  def finish(self, p: int, ref: FragmentState, fragment: Fragment) -> Job[None]:
    """Stores a fragment's last version in full, unless that has been done."""

  def note_stored(self, p: int, version: int) -> None:
    """Takes the newest version that an earlier syncer has stored in full."""

  def has_state(self, p: int, ref: FragmentState) -> bool:
    """Returns whether the outer state of a committed version is stored."""

  def delete_leftovers(self, commit: Commit) -> Job[None]:
    """Deletes the arrays of earlier syncers that a commit does not need."""

  def list_updates(self, committed: int) -> Job[list[str]]:
    """Returns keys that include those of all updates for open rounds."""


class InlineStorage:
  """A `Storage` in which a round waits until its whole state is written."""

  def __init__(
    self, arrays: SyncerArrays, rules: Rules, epoch: int, is_lean: bool = False
  ) -> None:
    """`is_lean` saves requests, and is for the only shard of a small model.

    Versions are then written in parallel with the event log, and the store is
    searched less often for what other processes have left behind.
    """
    self._arrays, self._rules, self._epoch = arrays, rules, epoch
    self._is_lean = is_lean
    self._first_round = 0  # that this incarnation has merged
    self._listed: list[str] | None = None  # by the newest listing of updates
    self._swept_block = -1
    self._unwritten: dict[int, dict[str, bytes]] = {}  # by open version

  def store_round(self, t: int, merges: Iterable[Job[Version]]) -> Job[Merged]:
    """See `Storage`."""
    self._first_round = self._first_round or t
    states = []
    for merge in merges:
      number, fragment, link = yield from merge
      write = self.store_version(number, link.fragment, fragment, link.previous)
      states.append((yield from write))
    return Merged(t, tuple(states), self._arrays.measure(t))

  def take_writes(self, t: int) -> list[Job[None]]:
    """See `Storage`."""
    return _take_writes(self._unwritten, t)

  def store_version(
    self, t: int, p: int, fragment: Fragment, previous: FragmentState | None
  ) -> Job[FragmentState]:
    """Writes version t of a fragment, or leaves that to `take_writes`.

    Version 0 has no `previous`.
    """
    params, outer, payload = self._arrays.pack(fragment)
    where, step = (t, p, self._epoch), None
    values = {keys.outer_state(*where): outer}
    if payload is not None and previous is not None:
      link = StepLink(self._rules.run_id, p, previous)
      data = values[keys.step(*where)] = payload + messages.encode(link)
      full = retention.last_full(t, self._rules) == t
      step = StepRef(len(data), wire.checksum(data), full)
    if step is None or step.full:
      values[keys.params(*where)] = params
    if self._is_lean:
      self._unwritten.setdefault(t, {}).update(values)
    else:
      yield from store.put_all(values, durable=True, vital=True)
    return FragmentState(
      version=t,
      epoch=self._epoch,
      params_bytes=len(params),
      params_checksum=wire.checksum(params),
      outer_bytes=len(outer),
      outer_checksum=wire.checksum(outer),
      step=step,
    )

  def after_commit(
    self, sweep: Sweep, refs: Sequence[FragmentState]
  ) -> Job[None]:
    """Deletes old objects. What an outage leaves goes at the next start."""
    with contextlib.suppress(ExchangeError):
      for prefix in self._choose_update_prefixes(sweep):
        yield from store.delete_prefix(prefix)
      yield from empty_commits(sweep.commits)
      yield from self._delete_versions(sweep.states)

  def _choose_update_prefixes(self, sweep: Sweep) -> list[str]:
    """Leaves out an earlier round for which no late update has been listed."""
    if not self._is_lean or self._listed is None:
      return [keys.answers(t) for t in sweep.answers]
    *earlier, newest = sweep.answers
    listed = set(map(keys.answer_round, self._listed))
    prefixes = [keys.answers(t) for t in earlier if t in listed]
    # No listing shows the parts and lock files of a writer that was killed.
    block = min(earlier, default=0) // _BLOCK_ROUNDS - 1
    if block > self._swept_block:
      first = max(self._swept_block + 1, self._first_round // _BLOCK_ROUNDS - 1)
      blocks = range(first, block + 1)
      prefixes += [f"{keys.ANSWERS}{number:07d}" for number in blocks]
      self._swept_block = block
    return [*prefixes, keys.answers(newest)]

  def _delete_versions(self, states: Iterable[tuple[int, int]]) -> Job[None]:
    """Deletes what these versions have outlived, with few listings."""
    # The syncer before this one may have stored the first versions too. What a
    # later rival leaves is deleted with the version's step.
    contested = self._first_round + self._rules.schedule.interval
    names, prefixes = [], []
    for version, p in states:
      versions, kinds = retention.outlived(version, p, self._rules)
      whole = () if kinds else versions
      for old in whole:
        if self._is_lean and old > contested:
          prefixes.append(keys.states(old, p))
        else:
          yield from store.delete_prefix(keys.states(old, p))
      if version in whole:
        continue
      if self._is_lean and version > contested:
        names.append(keys.outer_state(version, p, self._epoch))
      else:
        listed = yield from store.list_keys(keys.states(version, p))
        names += [x for x in listed if x.endswith(retention.OUTER)]
    if prefixes:  # To delete a prefix takes a listing, so they share one.
      listed = yield from store.list_keys(keys.STATES)
      names += [x for x in listed if x.startswith(tuple(prefixes))]
    for name in names:
      yield from store.delete(name)

  def store_in_full(
    self, p: int, ref: FragmentState, fragment: Fragment
  ) -> Job[bool]:
    """See `Storage`."""
    return background.store_in_full(self._arrays, p, ref, fragment)

  def finish(self, p: int, ref: FragmentState, fragment: Fragment) -> Job[None]:
    """See `Storage`."""
    if ref.step is not None and not ref.step.full:
      yield from self.store_in_full(p, ref, fragment)

  def note_stored(self, p: int, version: int) -> None:
    """Does nothing: the schedule alone decides what is stored in full."""

  def has_state(self, p: int, ref: FragmentState) -> bool:
    """Returns True, because a commit waits for its outer state."""
    return True

  def delete_leftovers(self, commit: Commit) -> Job[None]:
    """See `Storage`."""
    owned = self._rules.owned(self._epoch)
    for name in (yield from store.list_keys(keys.STATES)):
      if not retention.needs(name, commit, owned, self._rules):
        yield from store.delete(name)
    for name in (yield from store.list_keys(keys.ANSWERS)):
      t = keys.answer_round(name)
      if t is None or t <= commit.round:
        yield from store.delete(name)

  def list_updates(self, committed: int) -> Job[list[str]]:
    """Lists all updates, because merged ones are deleted."""
    self._listed = names = yield from store.list_keys(keys.ANSWERS)
    return names


class BackgroundStorage:
  """A `Storage` in which a round waits only for its encoded steps."""

  def __init__(
    self,
    arrays: SyncerArrays,
    rules: Rules,
    epoch: int,
    say: Callable[[str], None],
    is_lean: bool = False,
  ) -> None:
    """With `is_lean`, steps are written in parallel with the event log."""
    self._is_lean = is_lean
    self._unwritten: dict[int, dict[str, bytes]] = {}  # by open version
    self._arrays, self._rules, self._epoch = arrays, rules, epoch
    self._writer = background.Writer(arrays, rules, say)
    self._versions: dict[int, set[int]] = {}  # of each open round

  def store_round(self, t: int, merges: Iterable[Job[Version]]) -> Job[Work]:
    """Uploads in another lane, so that the next merge need not wait."""
    versions = []
    for merge in merges:
      versions.append((yield from merge))
    self._versions[t] = {version.number for version in versions}
    return Work(Lane.PARALLEL, self._store_steps(t, versions))

  def take_writes(self, t: int) -> list[Job[None]]:
    """See `Storage`."""
    return _take_writes(self._unwritten, t)

  def _store_steps(self, t: int, versions: Sequence[Version]) -> Job[Merged]:
    jobs = [self._store_step(version) for version in versions]
    states = yield from side_by_side(jobs)
    return Merged(t, states, self._arrays.measure(t))

  def _store_step(self, version: Version) -> Job[FragmentState]:
    t = version.number
    data = self._arrays.pack_step(version.fragment)
    assert data is not None  # This storage is only for runs with steps.
    data += messages.encode(version.link)
    key = keys.step(t, version.link.fragment, self._epoch)
    if self._is_lean:
      self._unwritten.setdefault(t, {})[key] = data
    else:
      yield from store.put(key, data, durable=True, vital=True)
    step = StepRef(len(data), wire.checksum(data), full=False, deferred=True)
    params, outer = self._arrays.checksums(version.fragment)
    return FragmentState(t, self._epoch, *params, *outer, step)

  def after_commit(
    self, sweep: Sweep, refs: Sequence[FragmentState]
  ) -> Job[None]:
    """Queues due versions at once, before the next commit replaces them."""
    for t in sorted(self._versions.pop(sweep.answers[-1])):
      self._writer.committed(t, refs)
    return self._sweep_and_write(sweep)

  def _sweep_and_write(self, sweep: Sweep) -> Job[None]:
    with contextlib.suppress(ExchangeError):
      yield from empty_commits(sweep.commits)
    yield from self._writer.write()  # It deletes old versions and updates.

  def store_in_full(
    self, p: int, ref: FragmentState, fragment: Fragment
  ) -> Job[bool]:
    """See `Storage`."""
    return background.store_in_full(self._arrays, p, ref, fragment)

  def finish(self, p: int, ref: FragmentState, fragment: Fragment) -> Job[None]:
    """See `Storage`."""
    return self._writer.finish(p, ref, fragment)

  def note_stored(self, p: int, version: int) -> None:
    """See `Storage`."""
    self._writer.found(p, version)

  def has_state(self, p: int, ref: FragmentState) -> bool:
    """See `Storage`."""
    return self._writer.has_stored(p, ref.version)

  def delete_leftovers(self, commit: Commit) -> Job[None]:
    """See `Storage`."""
    return background.sweep_updates(commit.round, self._rules)

  def list_updates(self, committed: int) -> Job[list[str]]:
    """Lists only recent rounds, because merged updates are kept."""
    prefixes = background.update_prefixes(committed, self._rules.schedule)
    names = yield from store.list_all(prefixes)
    # Comparing the names of merged updates is much faster than parsing them.
    oldest = keys.answers(max(committed - self._rules.schedule.interval, 0))
    return [name for name in names if name >= oldest]


def _take_writes(
  unwritten: dict[int, dict[str, bytes]], t: int
) -> list[Job[None]]:
  versions = [x for x in list(unwritten) if x <= t]
  values = [x for version in versions for x in unwritten.pop(version).items()]
  return [store.put(*x, durable=True, vital=True) for x in values]


def empty_commits(rounds: Iterable[int]) -> Job[None]:
  """Empties commits atomically: a torn one would be a damaged run."""
  for key in map(keys.commit, rounds):
    item = yield from store.get(key)
    if item is not None and item.value != retention.SWEPT:
      yield from store.compare_and_swap(key, retention.SWEPT, item.generation)

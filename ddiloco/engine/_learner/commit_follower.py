"""Reads a run's commits in order, and turns them into a learner's events."""

from collections.abc import Iterable

from ddiloco.engine import records
from ddiloco.engine._interfaces import store
from ddiloco.engine._learner.context import LearnerContext
from ddiloco.engine._learner.version_loader import VersionLoader
from ddiloco.engine._objects import prefetching
from ddiloco.engine._objects.prefetching import Prefetcher
from ddiloco.engine._run import search
from ddiloco.engine._run.steering import SettingsTracker
from ddiloco.engine.ports import DamagedRun, Item, Job
from ddiloco.protocol import keys
from ddiloco.protocol._rounds import announced, quarters
from ddiloco.protocol._verdict import is_negligible
from ddiloco.protocol.learner_options import CaughtUp
from ddiloco.protocol.learner_types import CommitSeen
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.retention import SWEPT
from ddiloco.types import Refusal

_DISTANCES = 0, 1, 0, 8, 0, 64  # in intervals; 0 stands for the next round


class CommitFollower:
  """Follows the chain of commits, and announces their versions to a loader."""

  def __init__(
    self,
    context: LearnerContext,
    loader: VersionLoader,
    commit: Commit,
    digest: str,
    settings: SettingsTracker | None,
    prefetcher: Prefetcher | None,
  ) -> None:
    """Starts at a commit. With a `prefetcher`, polls may read versions too."""
    self._context, self._rules = context, context.rules
    self._loader, self._settings = loader, settings
    self._prefetcher = prefetcher
    self.newest, self._digest = commit, digest
    self._batch: dict[int, Item] = {}  # commits that were read ahead, by round
    self._batch_size = 1
    self._looks = 0  # past a missing commit, since the last one that was read
    self._misses = 0  # polls in a row that have found no commit
    context.dismissal.note_commit(commit)

  def poll(self, t: int, due_ns: int = 0) -> Job[CommitSeen | None]:
    """Looks for the commit of round t, which follows the newest one.

    On a distant store, it waits for a commit that should be seen at `due_ns`.
    """
    if t not in self._batch:
      yield from self._read_batch(t, due_ns)
    item = self._batch.pop(t, None)
    if item is None or item.value == SWEPT:
      return None
    commit, digest = records.read_commit(item.value, t, self._rules.run_id)
    if commit.previous != self._digest:
      raise DamagedRun(
        f"commit {t} follows a commit with digest {commit.previous[:12]}, "
        f"but this learner has seen {self._digest[:12]}: the exchange holds "
        "two histories. Was it restored from a copy? Start from one history "
        "or use a new exchange."
      )
    due = announced.list_fragments(self._rules.schedule, self.newest.round, t)
    self._advance(commit, digest, due)
    return self._make_event(commit)

  def catch_up(self, t: int) -> Job[CaughtUp | None]:
    """Skips to the newest commit, if one exists after the missing commit t.

    It looks at several distances in turn, because later ones may be lost too.
    """
    schedule = self._rules.schedule
    ahead = announced.read(schedule, self.newest).list_ahead()
    after = next(
      (u for u in ahead if u > t), quarters.find_end(schedule, t + 1)
    )
    if intervals := _DISTANCES[self._looks % len(_DISTANCES)]:
      after = quarters.find_end(schedule, t + intervals * schedule.interval)
    self._looks += 1
    if (yield from store.get(keys.commit(after))) is None:
      return None
    # A process that has stalled since its poll would skip a commit that exists.
    item = yield from store.get(keys.commit(t))
    if item is not None and item.value != SWEPT:
      return None
    newest = yield from search.newest_round(schedule, after)
    return (yield from self.skip_to(newest))

  def skip_to(self, t: int) -> Job[CaughtUp | None]:
    """Continues from commit t, without reading those before it."""
    item = yield from store.get(keys.commit(t))
    if item is None or item.value == SWEPT:
      return None
    commit, digest = records.read_commit(item.value, t, self._rules.run_id)
    self._advance(commit, digest, range(len(commit.fragments)))
    bearing = self._settings.bearing(commit) if self._settings else None
    return CaughtUp(t, commit.versions, commit.tokens, bearing)

  def _read_batch(self, t: int, due_ns: int) -> Job[None]:
    """Reads commits from round t on. Batches grow while the learner lags."""
    schedule, upcoming = self._rules.schedule, self.newest.upcoming or ()
    job = records.read_ahead(t, self._batch_size, schedule, upcoming)
    if (prefetcher := self._prefetcher) is None:
      self._batch = yield from job
    elif self._batch_size == 1 and prefetcher.is_useful(self.newest):
      self._batch = yield from self._wait(prefetcher, job, t, due_ns)
    else:
      self._batch = yield from prefetcher.time(job)
    found = len(self._batch)
    size = 2 * found if found == self._batch_size else found
    if self._misses > 1:
      size = 1  # A learner that had to wait is not behind.
    self._misses = 0 if found else self._misses + 1
    self._batch_size = min(max(size, 1), records.READ_AHEAD_MAX)

  def _wait(
    self, prefetcher: Prefetcher, job: Job[dict[int, Item]], t: int, due_ns: int
  ) -> Job[dict[int, Item]]:
    """Runs the job that reads commit t, once the commit has been prefetched."""
    wait = self._loader.next_versions.wait(prefetcher, t, self.newest, due_ns)
    try:
      item, has_missed = yield from wait
    finally:
      prefetcher.give_up(self.newest)  # A round is waited for only once.
    if has_missed:
      self._misses += 2
    if item is None:
      return {}
    return (yield from prefetching.read_with(job, {keys.commit(t): item}))

  def _advance(
    self, commit: Commit, digest: str, changed: Iterable[int]
  ) -> None:
    self.newest, self._digest, self._looks = commit, digest, 0
    for p in changed:
      self._loader.announce(p, commit.fragments[p])
    self._context.dismissal.note_commit(commit)

  def _make_event(self, commit: Commit) -> CommitSeen:
    learner, incarnation = self._context.learner, self._context.incarnation
    merged = commit.counted_of(learner, incarnation)
    refusals = {
      x.reason
      for x in commit.refused
      if (x.learner, x.incarnation) == (learner, incarnation)
    }
    is_refused = (
      is_negligible(merged.weight) if merged else Refusal.OUTLIER in refusals
    )
    first = self._rules.schedule.fragments(commit.round)[0]
    return CommitSeen(
      round=commit.round,
      epoch=commit.fragments[first].epoch,
      counted_attempt=merged.attempt if merged else 0,
      run_tokens=commit.tokens,
      step_ns=commit.step_ns,
      late_ns=commit.late_ns,
      waited_ns=merged.waited_ns if merged else 0,
      bearing=self._settings.bearing(commit) if self._settings else None,
      refused=is_refused,
      merged=merged.contributions if merged else (),
      token_rate=commit.token_rate or 0,
    )

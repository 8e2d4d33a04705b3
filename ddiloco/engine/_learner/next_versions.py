"""Waits for a commit on a distant store, and reads its versions meanwhile."""

from collections.abc import Mapping

from ddiloco.engine._objects import prefetching
from ddiloco.engine._objects.prefetching import Prefetcher
from ddiloco.engine._overlap import Read
from ddiloco.engine.ports import Item, Job, Pause
from ddiloco.protocol import keys, wire
from ddiloco.protocol._rounds import announced
from ddiloco.protocol.messages import Commit, FragmentState
from ddiloco.protocol.rules import Rules
from ddiloco.types import SECOND_NS

# Reads begin so many tenths of a request before the commit should be seen.
_LEAD_TENTHS = 15
_EARLY_GAP_NS = SECOND_NS  # between reads until then, in case it comes early
# A commit that was there before those reads may have been there for long, and
# the next one is expected from when it was seen. So for some rounds, the
# learner looks this many times during the whole wait.
_WARY_ROUNDS, _WARY_READS = 8, 8


class NextVersions:
  """Prefetches the objects of one round at a time."""

  def __init__(self, rules: Rules) -> None:
    self._rules = rules
    self._name = keys.step if rules.full_every else keys.params
    self._found: dict[str, Item] = {}
    self._wary = 0  # rounds

  def wait(
    self, prefetcher: Prefetcher, t: int, newest: Commit, due_ns: int
  ) -> Job[tuple[Item | None, bool]]:
    """Reads commit t, which follows `newest` and should be seen at `due_ns`.

    Returns the commit, or None if it is overdue, and whether a read has come
    too early for it.
    """
    key, now_ns = keys.commit(t), (yield Pause(0))
    lead_ns = prefetcher.latency_ns * _LEAD_TENTHS // 10
    begin_ns = max(due_ns - lead_ns, now_ns)
    early_ns = self._choose_early_gap_ns(begin_ns - now_ns, prefetcher)
    look_ns, missed_ns = now_ns + early_ns, None
    names, self._found = self._list_versions(t, newest), {}
    while True:
      latency_ns, wait_ns = prefetcher.latency_ns, _EARLY_GAP_NS
      gaps_ns: dict[str, int | None] = {key: None}
      if now_ns >= begin_ns:
        gaps_ns[key] = prefetching.compute_gap_ns(latency_ns, newest.step_ns)
        gaps_ns |= {name: 0 for name in names if name not in self._found}
      else:
        if now_ns >= look_ns:
          gaps_ns[key], look_ns = 0, now_ns + early_ns
        wait_ns = min(begin_ns, look_ns) - now_ns
      now_ns, reads = yield from self._read(
        prefetcher, gaps_ns, now_ns, wait_ns
      )
      misses = [x.sent_ns for x in reads if x.key == key and x.result is None]
      missed_ns = max(misses, default=missed_ns)
      if commit := self._found.get(key):
        if missed_ns is None or missed_ns < begin_ns:
          self._wary = _WARY_ROUNDS
        yield from self._finish(prefetcher, names, now_ns)
        return commit, missed_ns is not None
      overdue_ns = begin_ns + prefetching.OVERDUE_REQUESTS * latency_ns
      if any(sent_ns > overdue_ns for sent_ns in misses):
        return None, True

  def _choose_early_gap_ns(self, wait_ns: int, prefetcher: Prefetcher) -> int:
    if not self._wary:
      return _EARLY_GAP_NS
    self._wary -= 1
    return max(
      min(wait_ns // _WARY_READS, _EARLY_GAP_NS), prefetcher.latency_ns
    )

  def _finish(
    self, prefetcher: Prefetcher, names: list[str], now_ns: int
  ) -> Job[None]:
    """Waits for the reads under way, which end sooner than new ones would."""
    end_ns = now_ns + prefetcher.latency_ns
    while now_ns < end_ns and any(map(prefetcher.is_reading, names)):
      gaps_ns, wait_ns = dict.fromkeys(names), end_ns - now_ns
      now_ns, _ = yield from self._read(prefetcher, gaps_ns, now_ns, wait_ns)

  def _read(
    self,
    prefetcher: Prefetcher,
    gaps_ns: Mapping[str, int | None],
    now_ns: int,
    wait_ns: int,
  ) -> Job[tuple[int, list[Read]]]:
    """Like `Prefetcher.read`, and keeps what it finds."""
    now_ns, reads = yield from prefetcher.read(gaps_ns, now_ns, wait_ns)
    found = {x.key: x.result for x in reads if isinstance(x.result, Item)}
    self._found = self._found | found  # Downloads hold the earlier one.
    return now_ns, reads

  def get_found(self) -> dict[str, Item]:
    """Returns the objects that are held, which `select` has yet to verify."""
    return self._found

  def _list_versions(self, t: int, newest: Commit) -> list[str]:
    """Assumes that the round's shard still has the same syncer."""
    epochs = {ref.epoch for ref in newest.fragments}
    epoch = max((x for x in epochs if self._rules.owns(x, t)), default=0)
    schedule = self._rules.schedule
    names = [
      self._name(version, p, epoch)
      for version in announced.list_versions(schedule, newest.round, t)
      for p in schedule.fragments(version)
    ]
    return names if len(names) <= prefetching.KEYS_MAX else []


def select(
  found: dict[str, Item], p: int, ref: FragmentState
) -> dict[str, Item]:
  """Returns a version's prefetched object, if it is what the commit names.

  It may have been read before the commit, while it was incomplete.
  """
  where = ref.version, p, ref.epoch
  if ref.step is None:
    key, checksum = keys.params(*where), ref.params_checksum
  else:
    key, checksum = keys.step(*where), ref.step.checksum
  item = found.get(key)
  return {key: item} if item and wire.matches(item.value, checksum) else {}

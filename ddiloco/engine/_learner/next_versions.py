"""Holds the versions that a learner has read along with their commits."""

from typing import TypeVar

from ddiloco.engine._objects.prefetching import Prefetcher
from ddiloco.engine.ports import Item, Job
from ddiloco.protocol import keys, wire
from ddiloco.protocol._rounds import announced
from ddiloco.protocol.messages import Commit, FragmentState
from ddiloco.protocol.rules import Rules

_T = TypeVar("_T")


class NextVersions:
  """Prefetches the objects of one round at a time."""

  def __init__(self, rules: Rules) -> None:
    self._rules = rules
    self._prefetcher = Prefetcher(rules.schedule)
    self._name = keys.step if rules.full_every else keys.params
    self._round = 0
    self._found: dict[str, Item] = {}

  def poll(self, job: Job[_T], t: int, newest: Commit) -> Job[_T]:
    """Runs a poll for commit t, which follows the commit `newest`."""
    if t != self._round:
      self._round, self._found = t, {}
    result, found = yield from self._prefetcher.poll(
      job, newest, lambda: self._list_missing(t, newest)
    )
    self._found = self._found | found
    return result

  def get_found(self) -> dict[str, Item]:
    """Returns the objects that are held, which `select` has yet to verify."""
    return self._found

  def _list_missing(self, t: int, newest: Commit) -> list[str]:
    """Assumes that the round's shard still has the same syncer."""
    epochs = {ref.epoch for ref in newest.fragments}
    epoch = max((x for x in epochs if self._rules.owns(x, t)), default=0)
    schedule = self._rules.schedule
    names = [
      self._name(version, p, epoch)
      for version in announced.list_versions(schedule, newest.round, t)
      for p in schedule.fragments(version)
    ]
    return [name for name in names if name not in self._found]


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

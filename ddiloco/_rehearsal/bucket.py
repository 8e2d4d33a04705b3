"""The objects of a rehearsal's store, in memory. Nothing here does I/O."""

import bisect
import heapq
import itertools
from collections.abc import Iterator
from typing import NamedTuple

from ddiloco.live._store import parts
from ddiloco.protocol import keys
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.schedule import Schedule

PAGE_KEYS = 1000  # as on S3 and GCS


class Object(NamedTuple):
  """An object's bytes, and the tag that changes with every write."""

  data: bytes
  etag: str


_EMPTIED = Object(parts.frame(SWEPT), '"emptied"')


class Bucket:
  """A sorted map of objects, for one thread at a time."""

  def __init__(self) -> None:
    self._objects: dict[str, Object] = {}
    self._names: list[str] = []
    self._writes = itertools.count()
    self._history: tuple[Schedule, int] | None = None

  def add_history(self, schedule: Schedule, end: int) -> None:
    """Gives every round before `end` a commit key, without storing them.

    Those that have no object read as emptied commits, as in a long run.
    """
    self._history = schedule, end

  def get(self, name: str) -> Object | None:
    """The object of that name, if there is one."""
    found = self._objects.get(name)
    if found is None and self._history and (t := keys.commit_round(name)):
      schedule, end = self._history
      return _EMPTIED if t < end and schedule.is_round(t) else None
    return found

  def put(self, name: str, data: bytes) -> Object:
    """Creates or replaces an object."""
    if name not in self._objects:
      bisect.insort(self._names, name)
    stored = self._objects[name] = Object(data, f'"{next(self._writes):x}"')
    return stored

  def delete(self, name: str) -> None:
    """Deletes an object, if it exists."""
    if self._objects.pop(name, None) is not None:
      del self._names[bisect.bisect_left(self._names, name)]

  def names(self, prefix: str, after: str = "") -> Iterator[str]:
    """The sorted names with a prefix that come after a given name."""
    merged = heapq.merge(self._stored(prefix, after), self._old(prefix, after))
    unique = (name for name, _ in itertools.groupby(merged))
    return itertools.takewhile(lambda name: name.startswith(prefix), unique)

  def _stored(self, prefix: str, after: str) -> Iterator[str]:
    names = self._names
    first = max(bisect.bisect_left(names, prefix), bisect.bisect(names, after))
    return (names[i] for i in range(first, len(names)))

  def _old(self, prefix: str, after: str) -> Iterator[str]:
    if self._history is None:
      return iter(())
    schedule, end = self._history
    rounds = range(end)
    first = max(
      bisect.bisect_left(rounds, prefix, key=keys.commit),
      bisect.bisect(rounds, after, key=keys.commit),
    )
    return (keys.commit(t) for t in rounds[first:] if schedule.is_round(t))

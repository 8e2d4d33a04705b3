"""The rounds that every run has, however its fragments are grouped."""

import bisect
import functools

from ddiloco.protocol.schedule import Schedule

# Commits are made one after another, and four of them take less time than a
# synchronization is allowed. So fewer rounds would not shorten an interval.
_PARTS = 4


def find_end(schedule: Schedule, t: int) -> int:
  """Returns the first end of a quarter at or after global step t > 0."""
  ends = _list_ends(schedule)
  intervals, offset = divmod(t - 1, schedule.interval)
  return intervals * schedule.interval + ends[bisect.bisect(ends, offset)]


def list_candidates(schedule: Schedule, t: int) -> list[int]:
  """Returns the rounds that may hold global step t > 0, or else follow it."""
  return list(filter(schedule.is_round, range(t, find_end(schedule, t) + 1)))


@functools.cache
def _list_ends(schedule: Schedule) -> tuple[int, ...]:
  """Returns the ends of the first interval's quarters, ascending."""
  due = list(schedule.ahead(0))
  counts = (-(-len(due) * part // _PARTS) for part in range(1, _PARTS + 1))
  return tuple(due[count - 1] for count in counts)

"""Finds a run's newest commit without listing `commit/`.

A run of 3 million rounds has 3,000 pages of commit keys. Every round up to the
newest has a key, because old commits are emptied but never deleted. So point
reads find the newest one, in a number that grows with the logarithm of the
distance. The reads of one level of the search are made in parallel.
"""

from collections.abc import Iterable

from ddiloco.engine.ports import Call, Job, Together
from ddiloco.protocol import keys
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.schedule import Schedule

_WAYS = 8  # by which one level of the search divides the range
_ROUND_MAX = 999_999_999  # a key has nine digits


def first_round(first: Commit) -> int:
  """The round from which a run's commit keys have no gaps, by its commit 0."""
  origin = first.genesis.origin if first.genesis else None
  return origin.round if origin else 0


def newest_round(schedule: Schedule, known: int) -> Job:
  """Returns the newest round that has a commit key, which may be `known`.

  `known` is `first_round` or any later round that exists. Keys that were
  deleted by accident do not end the search, unless they are all that it tries
  beyond the gap.
  """
  while True:
    ahead = _exponentially_ahead(schedule, known)
    found = yield from _highest_existing(ahead)
    if found is None:
      return known
    missing = min((t for t in ahead if t > found), default=_ROUND_MAX + 1)
    known = yield from _bisect(schedule, found, missing)


def _exponentially_ahead(schedule: Schedule, known: int) -> list[int]:
  """The next two rounds, and those 8, 64, 512, ... steps ahead."""
  first = schedule.next_round(known)
  rounds, distance = {first, schedule.next_round(first)}, _WAYS
  while known + distance <= _ROUND_MAX:
    rounds.add(schedule.next_round(known + distance - 1))
    distance *= _WAYS
  return sorted(t for t in rounds if t <= _ROUND_MAX)


def _bisect(schedule: Schedule, found: int, missing: int) -> Job:
  """Returns the last round before `missing` that exists, as `found` does."""
  while schedule.next_round(found) < missing:
    span = missing - found
    cuts = (found + span * way // _WAYS for way in range(_WAYS))
    rounds = sorted({schedule.next_round(t) for t in cuts})
    between = [t for t in rounds if t < missing]
    found = (yield from _highest_existing(between)) or found
    missing = min((t for t in between if t > found), default=missing)
  return found


def _highest_existing(rounds: Iterable[int]) -> Job:
  rounds = tuple(rounds)
  items = yield Together(tuple(Call("get", (keys.commit(t),)) for t in rounds))
  pairs = zip(rounds, items, strict=True)
  return max((t for t, item in pairs if item is not None), default=None)

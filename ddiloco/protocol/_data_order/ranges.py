"""Arithmetic on ordered lists of half-open ranges of integers."""

from collections.abc import Iterable

Range = tuple[int, int]  # [start, stop)
Ranges = tuple[Range, ...]


def check(ranges: Ranges) -> None:
  """Raises `ValueError` if a range is empty or reversed."""
  for start, stop in ranges:
    if start >= stop:
      raise ValueError(f"the range [{start}, {stop}) is empty")


def length(ranges: Iterable[Range]) -> int:
  """The number of integers in the ranges."""
  return sum(stop - start for start, stop in ranges)


def length_within(ranges: Iterable[Range], low: int, high: int) -> int:
  """The number of integers in the ranges that lie in [low, high)."""
  return sum(max(min(b, high) - max(a, low), 0) for a, b in ranges)


def joined(ranges: Iterable[Range]) -> Ranges:
  """The same sequence of integers, in as few ranges as possible."""
  result: list[Range] = []
  for start, stop in ranges:
    if result and result[-1][1] == start:
      result[-1] = result[-1][0], stop
    elif start < stop:
      result.append((start, stop))
  return tuple(result)


def split(ranges: Ranges, count: int) -> tuple[Ranges, Ranges]:
  """The first `count` integers, or all if there are fewer, and the rest."""
  front, back = [], []
  for start, stop in ranges:
    cut = min(start + max(count, 0), stop)
    count -= cut - start
    front.append((start, cut))
    back.append((cut, stop))
  return joined(front), joined(back)


def without(ranges: Ranges, removed: Ranges) -> Ranges:
  """The ranges without the integers in `removed`."""
  for low, high in removed:
    ranges = joined(
      part
      for start, stop in ranges
      for part in ((start, min(stop, low)), (max(start, high), stop))
      if part[0] < part[1]
    )
  return ranges

"""Maps a learner's own sample count to positions in the shared data order.

The shared order of N samples has one shuffle of all samples at the positions
0 .. N - 1, another at N .. 2 N - 1, and so on. With a mixture, each label has
its own order. A learner holds ranges of positions, which it has claimed (see
`claims`), and reads them from the front. See docs/explanation/data_order.md.
"""

import fractions
import functools
import math
from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec.structs import replace

from ddiloco.protocol._data_order import ranges as ranges_lib
from ddiloco.protocol._data_order.ranges import Ranges
from ddiloco.protocol.wire import Frozen

Count = Annotated[int, msgspec.Meta(ge=0)]
Positive = Annotated[int, msgspec.Meta(ge=1)]

ALL = ""  # The label of the only order, if there is no mixture.
KEPT_STEPS = 2  # The running step and the prefetched one cannot be changed.


class Held(Frozen, frozen=True):
  """Positions in one label's order, in the sequence in which they are read."""

  label: str
  ranges: Ranges = ()
  end: Count = 0  # The end of the epoch that was being dealt at the last claim.
  borrowed: Count = 0  # Samples taken from that end without a claim.

  def __post_init__(self) -> None:
    ranges_lib.check(self.ranges)


class Reading(Frozen, frozen=True):
  """What a learner reads from its sample number `first` on."""

  mixture: str  # As in `data.mixture`.
  # The learner's full batch size. 0: it reads its own shard and holds nothing.
  batch: Count = 0
  first: Count = 0
  held: tuple[Held, ...] = ()
  # Learners that borrow take blocks of `block` samples from `lanes` lanes.
  lanes: Positive = 1
  block: Positive = 1

  def __post_init__(self) -> None:
    weights(self.mixture)

  def of(self, label: str) -> Held:
    """The positions that are held of a label; there may be none."""
    return next((x for x in self.held if x.label == label), Held(label))

  def with_held(self, held: Held) -> "Reading":
    """A copy in which one label's positions are replaced."""
    others = [x for x in self.held if x.label != held.label]
    ordered = sorted((*others, held), key=lambda x: x.label)
    return replace(self, held=tuple(ordered))


class Dealt(Frozen, frozen=True):
  """What a claim has given to a learner."""

  added: tuple[Held, ...]
  lanes: Positive
  revoked: bool = False  # What it held before has been given to others.


@functools.lru_cache(maxsize=16)
def weights(mixture: str) -> Mapping[str, int]:
  """The positive weights of a mixture, as integers; raises `ValueError`."""
  if not mixture:
    return {ALL: 1}
  exact = {}
  for part in filter(None, mixture.split(",")):
    label, weight = part.split("=")
    if not weight.replace(".", "", 1).isdecimal():
      raise ValueError(f"the weight {weight!r} is not a decimal number")
    exact[label] = fractions.Fraction(weight)
  if not any(exact.values()):
    raise ValueError("no label has a weight above 0")
  scale = math.lcm(*(x.denominator for x in exact.values()))
  return {label: int(x * scale) for label, x in sorted(exact.items()) if x}


def counts(mixture: str, start: int, stop: int) -> dict[str, int]:
  """How many of a learner's samples start .. stop - 1 have each label."""
  result, total = {}, sum(weights(mixture).values())
  for label, weight in weights(mixture).items():
    before, after = start * weight // total, stop * weight // total
    result[label] = after - before
    start, stop, total = start - before, stop - after, total - weight
  return result


def positions(reading: Reading, first: int, count: int) -> dict[str, Ranges]:
  """The positions of these samples by label, as far as they are held."""
  skipped = counts(reading.mixture, reading.first, first)
  result = {}
  for label, wanted in counts(reading.mixture, first, first + count).items():
    _, rest = ranges_lib.split(reading.of(label).ranges, skipped[label])
    result[label] = ranges_lib.split(rest, wanted)[0]
  return result


def unread(reading: Reading, label: str, first: int) -> int:
  """How many positions of a label are left from sample `first` on."""
  read = counts(reading.mixture, reading.first, first).get(label, 0)
  return ranges_lib.length(reading.of(label).ranges) - read


def covers(reading: Reading, first: int, count: int) -> bool:
  """Whether all of these samples have a position."""
  return not reading.batch or all(
    unread(reading, label, first + count) >= 0
    for label in weights(reading.mixture)
  )


def advanced(reading: Reading, first: int) -> Reading:
  """The same reading without the samples before `first`."""
  if first <= reading.first:
    return reading
  read = counts(reading.mixture, reading.first, first)
  held = tuple(
    replace(x, ranges=ranges_lib.split(x.ranges, read.get(x.label, 0))[1])
    for x in reading.held
  )
  return replace(reading, first=first, held=held)


def shortened(reading: Reading, count: int) -> Reading:
  """The same reading with only its first `count` samples."""
  kept = counts(reading.mixture, reading.first, reading.first + count)
  held = tuple(
    replace(x, ranges=ranges_lib.split(x.ranges, kept.get(x.label, 0))[0])
    for x in reading.held
  )
  return replace(reading, held=held)


def after_claim(
  reading: Reading, event: Dealt, first: int, kept: int = KEPT_STEPS
) -> Reading:
  """The reading from sample `first` on, after a claim.

  Of ranges that were revoked, it keeps the samples of `kept` steps.
  """
  reading = advanced(reading, first)
  if event.revoked:
    reading = shortened(reading, kept * reading.batch)
  for new in event.added:
    old = reading.of(new.label)
    ranges = ranges_lib.joined((*old.ranges, *new.ranges))
    # An end of 0 stood for that of the first epoch, which was not known yet.
    count = old.borrowed if old.end in (0, new.end) else 0
    reading = reading.with_held(Held(new.label, ranges, new.end, count))
  return replace(reading, lanes=event.lanes)


def for_step(
  reading: Reading, mixture: str | None, learner: int, first: int, count: int
) -> Reading:
  """A reading that covers the next step; the same object if nothing changes.

  `mixture` is the one in force, or None if it has never been changed.
  """
  if mixture is not None and mixture != reading.mixture:
    reading = replace(advanced(reading, first), mixture=mixture)
  if covers(reading, first, count):
    return reading
  reading = advanced(reading, first)
  for label in weights(reading.mixture):
    if (missing := -unread(reading, label, first + count)) > 0:
      reading = reading.with_held(_borrow(reading, label, learner, missing))
  return reading


def _borrow(reading: Reading, label: str, learner: int, count: int) -> Held:
  """Adds unclaimed positions, because a learner never waits for the store.

  They come from the end of the epoch, which is dealt last, and the next claim
  records them. A position below 0 counts from the end of the first epoch.
  """
  held = reading.of(label)
  goal = held.borrowed + count
  more = _lane(reading, learner, held.end, held.borrowed, goal)
  ranges = ranges_lib.joined((*held.ranges, *more))
  return replace(held, ranges=ranges, borrowed=goal)


def borrowed(reading: Reading, label: str, learner: int, end: int) -> Ranges:
  """What a learner has borrowed, if the epoch that it took from ends there."""
  return _lane(reading, learner, end, 0, reading.of(label).borrowed)


def _lane(
  reading: Reading, learner: int, end: int, done: int, goal: int
) -> Ranges:
  """The positions of a learner's borrowed samples done .. goal - 1."""
  ranges, block = [], reading.block
  while done < goal:
    turn, offset = divmod(done, block)
    start = end - (turn * reading.lanes + learner + 1) * block + offset
    size = min(block - offset, goal - done)
    ranges.append((start, start + size))
    done += size
  return tuple(ranges)

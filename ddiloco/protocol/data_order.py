"""The shared data order, and the record from which learners claim its ranges.

The shared order of N samples has one shuffle of all samples at the positions 0
.. N - 1, another at N .. 2 N - 1, and so on. With a mixture, each label has its
own order. A learner holds half-open ranges of positions, which it has claimed,
and reads them from the front. That maps its own sample count to positions in
the order. See docs/reference/data.md.

One record in the exchange, `data/order`, lists the ranges that each learner
holds. Learners update it by compare-and-swap, and the syncer takes no part. A
learner makes its first claim when it joins. It claims again in the background
when it has read half of what it holds.

Claims are large at the start of an epoch and shrink towards its end, so that
all learners finish the epoch together. Before the next epoch is opened, the
ranges of learners that have left, died or fallen behind are dealt again. The
unclaimed rest of the epoch is divided in proportion to the learners' speeds.
After a claim, a learner holds half of its share, or a quarter while its speed
is unknown.

Google Cloud Storage allows one write a second to an object. So a learner claims
only once it has seen the record unchanged for a second, unless it is about to
run out. It begins to wait while its positions last one more second for each
learner, and a claim lasts at least twice that. When half of a share would be
less, the learner takes its whole share of the epoch, counting what the others
still hold. Learners take no turns where that would repeat many samples early:
if an epoch lasts less than five seconds for each learner, or if faults have
left more than 1% of it in doubt.

This is what happens to unread samples:

- A learner restarts. The new process continues with them.
- A learner leaves, dies, hangs or falls far behind. The others take them before
  they begin the next epoch.
- A process crashes. It may have read for up to two heartbeat intervals beyond
  its last known position. Those samples are read last in the epoch.
- The store is unreachable until a learner has read all that it holds. The
  learner does not wait. It reads unclaimed samples from the end of the epoch,
  and records them with its next claim.
- The record is damaged or deleted. A running learner writes its latest copy. If
  none is running, the order continues from the syncer's copy, which is made
  every 30 s.
- The data changes to another number of samples. The order starts from its
  beginning.
- A run is restored. The order continues from the snapshot's copy of the record.
  `ddiloco restore --newest` uses the current record.

Reading a crashed learner's last samples at once would repeat samples early, and
skipping them would lose data. Each crash adds the range that may have been read
to the record. The record keeps the 256 longest of these ranges for each label.
Samples in the others are skipped until the next epoch.

Take eight learners, an epoch of a trillion tokens and steps of a million
tokens. The record then stays below 3 kB, and a learner makes fewer than 60
claims on average (`tests/protocol/claims_test.py`). A claim takes two requests,
and more after a conflict or near the end of an epoch. A learner also reads the
record once per heartbeat.

A run's coverage follows from this record, which says what has been dealt, and
from the heartbeats, which say how far each learner has read. So its cost does
not depend on the length of the run.
"""

import fractions
import functools
import math
from collections.abc import Iterable, Mapping
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from ddiloco.protocol.wire import Frozen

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
    check(self.ranges)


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
    parse_weights(self.mixture)

  def of(self, label: str) -> Held:
    """The positions that are held of a label; there may be none."""
    return next((x for x in self.held if x.label == label), Held(label))

  def with_held(self, held: Held) -> Reading:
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
def parse_weights(mixture: str) -> Mapping[str, int]:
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
  result, total = {}, sum(parse_weights(mixture).values())
  for label, weight in parse_weights(mixture).items():
    before, after = start * weight // total, stop * weight // total
    result[label] = after - before
    start, stop, total = start - before, stop - after, total - weight
  return result


def positions(reading: Reading, first: int, count: int) -> dict[str, Ranges]:
  """The positions of these samples by label, as far as they are held."""
  skipped = counts(reading.mixture, reading.first, first)
  result = {}
  for label, wanted in counts(reading.mixture, first, first + count).items():
    _, rest = split(reading.of(label).ranges, skipped[label])
    result[label] = split(rest, wanted)[0]
  return result


def unread(reading: Reading, label: str, first: int) -> int:
  """How many positions of a label are left from sample `first` on."""
  read = counts(reading.mixture, reading.first, first).get(label, 0)
  return length(reading.of(label).ranges) - read


def covers(reading: Reading, first: int, count: int) -> bool:
  """Whether all of these samples have a position."""
  return not reading.batch or all(
    unread(reading, label, first + count) >= 0
    for label in parse_weights(reading.mixture)
  )


def advanced(reading: Reading, first: int) -> Reading:
  """The same reading without the samples before `first`."""
  if first <= reading.first:
    return reading
  read = counts(reading.mixture, reading.first, first)
  held = tuple(
    replace(x, ranges=split(x.ranges, read.get(x.label, 0))[1])
    for x in reading.held
  )
  return replace(reading, first=first, held=held)


def shortened(reading: Reading, count: int) -> Reading:
  """The same reading with only its first `count` samples."""
  kept = counts(reading.mixture, reading.first, reading.first + count)
  held = tuple(
    replace(x, ranges=split(x.ranges, kept.get(x.label, 0))[0])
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
    ranges = joined((*old.ranges, *new.ranges))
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
  for label in parse_weights(reading.mixture):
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
  ranges = joined((*held.ranges, *more))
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


_DOUBTFUL_MAX = 256  # Ranges per label. Others wait for the next epoch.
_SILENT_CLAIMS = 2  # Per holder, after which one that made none is behind.


class Pool(Frozen, frozen=True):
  """The positions in one label's order that no learner holds."""

  label: str
  size: Positive  # Samples per epoch.
  end: Positive  # The end of the epoch that is being dealt.
  fresh: Count = 0  # The first position that has never been dealt.
  cut: Count = 0  # The length of the epoch's end from which learners borrowed.
  spare: Ranges = ()  # Returned unread. These are dealt first.
  # Returned by learners that may have read their fronts. These are dealt last,
  # and from the back.
  doubtful: Ranges = ()
  skipped: Count = 0  # Doubtful positions of the first epoch that were dropped.

  def __post_init__(self) -> None:
    check((*self.spare, *self.doubtful))
    if self.fresh > self.stop or self.end % self.size:
      raise ValueError(f"{self.fresh} is not in an epoch that ends {self.end}")

  @property
  def stop(self) -> int:
    """The end of the positions that have never been dealt or borrowed."""
    return self.end - self.cut

  @property
  def unread(self) -> int:
    """The number of positions in this epoch that are known to be unread."""
    return self.stop - self.fresh + length(self.spare)


class Holder(Frozen, frozen=True):
  """A learner's process, as of its last claim."""

  learner: Count
  incarnation: Count
  step: Count  # The steps that it had finished.
  samples: Positive  # Per step.
  speed: Count  # Samples per million seconds; 0: unknown.
  reading: Reading
  serial: Count = 0  # The number of that claim.


class DataOrder(Frozen, frozen=True):
  """The state of a run's data order. It is replaced by compare-and-swap."""

  KIND = "data-order"
  run_id: str
  samples: Positive  # In the training data.
  serial: Count = 0  # The number of claims so far.
  pools: tuple[Pool, ...] = ()
  holders: tuple[Holder, ...] = ()
  # The size of each shard if learner i reads only shard i. Nothing is dealt.
  shards: tuple[Count, ...] = ()
  mixed: bool = False  # Whether those shards are read through a mixture.

  def holder(self, learner: int) -> Holder | None:
    """A learner's entry, if it has one."""
    return next((x for x in self.holders if x.learner == learner), None)

  def pool(self, label: str) -> Pool | None:
    """A label's pool, if anybody has claimed from it."""
    return next((x for x in self.pools if x.label == label), None)

  def with_pool(self, pool: Pool) -> DataOrder:
    """A copy in which one label's pool is replaced or added."""
    pools = [x for x in self.pools if x.label != pool.label] + [pool]
    return replace(self, pools=tuple(sorted(pools, key=lambda x: x.label)))

  def without(self, learner: int) -> DataOrder:
    """A copy without a learner's entry."""
    holders = tuple(x for x in self.holders if x.learner != learner)
    return replace(self, holders=holders)


class Position(NamedTuple):
  """How far a holder has read, in its own count of samples."""

  read: int  # It has read at least this far.
  doubt: int | None  # It may have read so many more. None: any number.


def with_sizes(
  order: DataOrder, samples: int, sizes: Mapping[str, int]
) -> DataOrder:
  """The record with a pool for each label. Changed data starts a new order."""
  pools = [(order.pool(label), size) for label, size in sizes.items()]
  if samples != order.samples or any(x and x.size != n for x, n in pools):
    order = DataOrder(order.run_id, samples, order.serial)
  for label, size in sizes.items():
    if order.pool(label) is None:
      order = order.with_pool(Pool(label, size, end=size))
  return order


def with_borrowed(order: DataOrder, me: Holder) -> DataOrder:
  """The record without the positions that a learner has read without a claim.

  Those between them become doubtful, since others may have borrowed them.
  """
  for pool in order.pools:
    held = me.reading.of(pool.label)
    if held.borrowed and (held.end or pool.size) == pool.end:
      read = borrowed(me.reading, pool.label, me.learner, pool.end)
      stop = min(max(min(read)[0], pool.fresh), pool.stop)
      gaps = without((*pool.doubtful, (stop, pool.stop)), read)
      pool = replace(pool, cut=pool.end - stop, doubtful=())
      order = order.with_pool(_with_doubtful(pool, gaps))
  return order


def is_short(order: DataOrder, me: Holder, least: Mapping[str, int]) -> bool:
  """Whether a claim would use up what is known to be unread in an epoch."""
  return any(
    pool.unread < least[pool.label] - _held(me, pool.label)
    for pool in order.pools
    if pool.label in least
  )


def is_behind(order: DataOrder, holder: Holder) -> bool:
  """Whether a holder has made no claim while the others made several each."""
  return order.serial - holder.serial > _SILENT_CLAIMS * len(order.holders)


def take_back(
  order: DataOrder, holder: Holder, position: Position
) -> tuple[DataOrder, tuple[Held, ...]]:
  """Removes a holder; returns the record and what it has certainly not read.

  What it may or may not have read becomes doubtful.
  """
  reading = advanced(holder.reading, position.read)
  unsure = reading
  if position.doubt is not None:
    unsure = shortened(reading, position.doubt)
  unread = []
  for held in reading.held:
    if (pool := order.pool(held.label)) is not None:
      front = unsure.of(held.label).ranges
      order = order.with_pool(_with_doubtful(pool, front))
      _, back = split(held.ranges, length(front))
      unread.append(Held(held.label, back, pool.end))
  return order.without(holder.learner), tuple(unread)


def revoke(order: DataOrder, holder: Holder, position: Position) -> DataOrder:
  """Returns a holder's positions to the pools, for the others to read."""
  order, unread = take_back(order, holder, position)
  for pool in order.pools:
    ranges = [r for x in unread if x.label == pool.label for r in x.ranges]
    spare = joined(sorted((*pool.spare, *ranges)))
    order = order.with_pool(replace(pool, spare=spare))
  return order


def withdraw(order: DataOrder, before: Reading, now: Reading) -> DataOrder:
  """Removes from the pools what a revoked learner has read after all.

  `before` is its reading at its last claim, and `now` is its present one.
  """
  later = advanced(now, now.first + KEPT_STEPS * now.batch)
  for pool in order.pools:
    read = without(before.of(pool.label).ranges, later.of(pool.label).ranges)
    spare = without(pool.spare, read)
    doubtful = without(pool.doubtful, read)
    order = order.with_pool(replace(pool, spare=spare, doubtful=doubtful))
  return order


def is_last(
  order: DataOrder, me: Holder, least: Mapping[str, int], learners: int
) -> bool:
  """Whether half of a learner's share of an epoch is too little for a claim."""
  mine, total = _weigh(order, me, learners)
  return me.speed > 0 and any(
    pool.unread * mine // (2 * total) < least[pool.label]
    for pool in order.pools
    if pool.label in least
  )


def count_epoch_steps(order: DataOrder, me: Holder, learners: int) -> int:
  """The steps that a learner takes in the shortest epoch of its labels."""
  mine, total = _weigh(order, me, learners)
  weights = parse_weights(me.reading.mixture)
  sizes = (
    pool.size * sum(weights.values()) // weights[pool.label]
    for pool in order.pools
    if pool.label in weights
  )
  return min(sizes, default=0) * mine // (total * me.samples)


def has_much_in_doubt(order: DataOrder) -> bool:
  """Whether over 1% of an epoch has to be dealt in small claims at its end."""
  return any(100 * length(x.doubtful) > x.size for x in order.pools)


def _weigh(order: DataOrder, me: Holder, learners: int) -> tuple[int, int]:
  """A learner's speed, and that of all learners together."""
  mine, others = me.speed or 1, order.without(me.learner).holders
  speeds = [(me.speed and x.speed) or mine for x in others]
  return mine, sum(speeds) + mine * max(learners - len(speeds), 1)


def claim(
  order: DataOrder,
  me: Holder,
  least: Mapping[str, int],
  learners: int,
  unread: Mapping[int, Reading] | None = None,
) -> tuple[DataOrder, Dealt]:
  """Deals positions to a learner, which then holds at least `least` of each.

  It gets up to half of its share of what is left of the epoch. `learners` is
  the number of learners to expect, although not all may have claimed yet.
  If a claim `is_last`, `unread` is what each holder had left a moment ago.
  """
  order = order.without(me.learner)
  mine, total = _weigh(order, me, learners)
  # A learner whose speed is unknown may be much slower than the others.
  parts = total * (2 if me.speed else 4)
  added = []
  for pool in order.pools:
    if pool.label in least:
      held = _held(me, pool.label)
      share = pool.unread * mine // parts
      wanted = share - held
      if unread is not None and share < least[pool.label]:
        left = {m: _count(x, pool.label) for m, x in unread.items()}
        _, present = _weigh(order, me, 0)  # Nobody else is expected any more.
        share = (pool.unread + sum(left.values())) * mine // present
        wanted = share - left.get(me.learner, held)
      pool, ranges = _deal(pool, least[pool.label] - held, wanted)
      order = order.with_pool(pool)
      added.append(Held(pool.label, ranges, pool.end))
  lanes = max(learners, *(x.learner + 1 for x in (me, *order.holders)))
  event = Dealt(tuple(added), lanes)
  reading = after_claim(me.reading, event, me.reading.first)
  me = replace(me, reading=reading, serial=order.serial + 1)
  holders = tuple(sorted((*order.holders, me), key=lambda x: x.learner))
  return replace(order, serial=me.serial, holders=holders), event


def _held(holder: Holder, label: str) -> int:
  return _count(holder.reading, label)


def _count(reading: Reading, label: str) -> int:
  return length(reading.of(label).ranges)


def _deal(pool: Pool, needed: int, wanted: int) -> tuple[Pool, Ranges]:
  """Takes `needed` positions, and up to `wanted` if they are unread."""
  count = max(needed, wanted, 0)
  front, spare = split(pool.spare, count)
  fresh = min(pool.fresh + count - length(front), pool.stop)
  taken = [*front, (pool.fresh, fresh)]
  doubtful = list(pool.doubtful)
  missing = needed - length(taken)
  while missing > 0 and doubtful:
    start, stop = doubtful.pop(_longest(doubtful))
    cut = max(stop - missing, start)
    taken.append((cut, stop))
    missing -= stop - cut
    if start < cut:
      doubtful.append((start, cut))
  pool = replace(pool, fresh=fresh, spare=spare)
  pool = replace(pool, doubtful=tuple(sorted(doubtful)))
  if missing > 0:  # The epoch is over.
    fresh = pool.end + missing
    taken.append((pool.end, fresh))
    end = -(-fresh // pool.size) * pool.size
    pool = replace(pool, end=end, fresh=fresh, cut=0)
  return pool, joined(taken)


def _longest(ranges: list[tuple[int, int]]) -> int:
  return max(range(len(ranges)), key=lambda i: ranges[i][1] - ranges[i][0])


def _with_doubtful(pool: Pool, ranges: Ranges) -> Pool:
  by_length = sorted((*pool.doubtful, *ranges), key=lambda r: r[0] - r[1])
  kept, dropped = by_length[:_DOUBTFUL_MAX], by_length[_DOUBTFUL_MAX:]
  skipped = pool.skipped + length_within(dropped, 0, pool.size)
  return replace(pool, doubtful=tuple(sorted(kept)), skipped=skipped)

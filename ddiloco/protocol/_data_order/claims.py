"""The record from which learners claim ranges of the shared data order.

Claims are large at the start of an epoch and shrink towards its end, so that
all learners finish the epoch together. Before the next epoch is opened, the
ranges of learners that have left, died or fallen behind are dealt again.

One record in the exchange, `data/order`, lists the ranges that each learner
holds. Learners update it by compare-and-swap, and the syncer takes no part. A
learner makes its first claim when it joins. It claims again in the background
when it has read half of what it holds.

The unclaimed rest of the epoch is divided in proportion to the learners'
speeds. After a claim, a learner holds half of its share, or a quarter while its
speed is unknown.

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

Take eight learners, an epoch of a trillion tokens and steps of a million
tokens. The record then stays below 3 kB, and a learner makes fewer than 60
claims on average (`tests/protocol/data_order/claims_test.py`). A claim takes
two requests, and more after a conflict or near the end of an epoch. A learner
also reads the record once per heartbeat.

Each crash adds the range that may have been read to the record. The record
keeps the 256 longest of these ranges for each label. Samples in the others are
skipped until the next epoch.

Reading a crashed learner's last samples at once would repeat samples early, and
skipping them would lose data.
"""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from ddiloco.protocol._data_order import positions
from ddiloco.protocol._data_order import ranges as ranges_lib
from ddiloco.protocol._data_order.positions import (
  Count,
  Dealt,
  Held,
  Positive,
  Reading,
)
from ddiloco.protocol._data_order.ranges import Ranges
from ddiloco.protocol.wire import Frozen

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
    ranges_lib.check((*self.spare, *self.doubtful))
    if self.fresh > self.stop or self.end % self.size:
      raise ValueError(f"{self.fresh} is not in an epoch that ends {self.end}")

  @property
  def stop(self) -> int:
    """The end of the positions that have never been dealt or borrowed."""
    return self.end - self.cut

  @property
  def unread(self) -> int:
    """The number of positions in this epoch that are known to be unread."""
    return self.stop - self.fresh + ranges_lib.length(self.spare)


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

  def with_pool(self, pool: Pool) -> "DataOrder":
    """A copy in which one label's pool is replaced or added."""
    pools = [x for x in self.pools if x.label != pool.label] + [pool]
    return replace(self, pools=tuple(sorted(pools, key=lambda x: x.label)))

  def without(self, learner: int) -> "DataOrder":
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
      read = positions.borrowed(me.reading, pool.label, me.learner, pool.end)
      stop = min(max(min(read)[0], pool.fresh), pool.stop)
      gaps = ranges_lib.without((*pool.doubtful, (stop, pool.stop)), read)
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
  reading = positions.advanced(holder.reading, position.read)
  unsure = reading
  if position.doubt is not None:
    unsure = positions.shortened(reading, position.doubt)
  unread = []
  for held in reading.held:
    if (pool := order.pool(held.label)) is not None:
      front = unsure.of(held.label).ranges
      order = order.with_pool(_with_doubtful(pool, front))
      _, back = ranges_lib.split(held.ranges, ranges_lib.length(front))
      unread.append(Held(held.label, back, pool.end))
  return order.without(holder.learner), tuple(unread)


def revoke(order: DataOrder, holder: Holder, position: Position) -> DataOrder:
  """Returns a holder's positions to the pools, for the others to read."""
  order, unread = take_back(order, holder, position)
  for pool in order.pools:
    ranges = [r for x in unread if x.label == pool.label for r in x.ranges]
    spare = ranges_lib.joined(sorted((*pool.spare, *ranges)))
    order = order.with_pool(replace(pool, spare=spare))
  return order


def withdraw(order: DataOrder, before: Reading, now: Reading) -> DataOrder:
  """Removes from the pools what a revoked learner has read after all.

  `before` is its reading at its last claim, and `now` is its present one.
  """
  later = positions.advanced(now, now.first + positions.KEPT_STEPS * now.batch)
  for pool in order.pools:
    read = ranges_lib.without(
      before.of(pool.label).ranges, later.of(pool.label).ranges
    )
    spare = ranges_lib.without(pool.spare, read)
    doubtful = ranges_lib.without(pool.doubtful, read)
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
  weights = positions.weights(me.reading.mixture)
  sizes = (
    pool.size * sum(weights.values()) // weights[pool.label]
    for pool in order.pools
    if pool.label in weights
  )
  return min(sizes, default=0) * mine // (total * me.samples)


def has_much_in_doubt(order: DataOrder) -> bool:
  """Whether over 1% of an epoch has to be dealt in small claims at its end."""
  return any(100 * ranges_lib.length(x.doubtful) > x.size for x in order.pools)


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
  reading = positions.after_claim(me.reading, event, me.reading.first)
  me = replace(me, reading=reading, serial=order.serial + 1)
  holders = tuple(sorted((*order.holders, me), key=lambda x: x.learner))
  return replace(order, serial=me.serial, holders=holders), event


def _held(holder: Holder, label: str) -> int:
  return _count(holder.reading, label)


def _count(reading: Reading, label: str) -> int:
  return ranges_lib.length(reading.of(label).ranges)


def _deal(pool: Pool, needed: int, wanted: int) -> tuple[Pool, Ranges]:
  """Takes `needed` positions, and up to `wanted` if they are unread."""
  count = max(needed, wanted, 0)
  front, spare = ranges_lib.split(pool.spare, count)
  fresh = min(pool.fresh + count - ranges_lib.length(front), pool.stop)
  taken = [*front, (pool.fresh, fresh)]
  doubtful = list(pool.doubtful)
  missing = needed - ranges_lib.length(taken)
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
  return pool, ranges_lib.joined(taken)


def _longest(ranges: list[tuple[int, int]]) -> int:
  return max(range(len(ranges)), key=lambda i: ranges[i][1] - ranges[i][0])


def _with_doubtful(pool: Pool, ranges: Ranges) -> Pool:
  by_length = sorted((*pool.doubtful, *ranges), key=lambda r: r[0] - r[1])
  kept, dropped = by_length[:_DOUBTFUL_MAX], by_length[_DOUBTFUL_MAX:]
  skipped = pool.skipped + ranges_lib.length_within(dropped, 0, pool.size)
  return replace(pool, doubtful=tuple(sorted(kept)), skipped=skipped)

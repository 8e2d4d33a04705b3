"""Tells how much of the training data a run has read, and how often."""

import math
from collections.abc import Iterable
from typing import NamedTuple

from ddiloco.protocol import messages
from ddiloco.protocol.data_order import (
  ALL,
  DataOrder,
  Pool,
  Range,
  advanced,
  length,
  length_within,
)
from ddiloco.protocol.messages import Member

_SHARDS_NAMED = 8


class Coverage(NamedTuple):
  """The share of the training data that has been read, and how often."""

  samples: int  # In the training data.
  samples_read: int  # By all learners, with repetitions.
  coverage: float  # The share of the samples that have been read at least once.
  epochs: float  # samples_read / the samples with labels that are drawn
  epochs_by_label: dict[str, float]  # Of the labels in a mixture.
  shards: int = 0  # 0: all learners share one order.
  unread_shards: tuple[int, ...] = ()  # Shards that have had no learner.
  upper_bound: bool = False  # Whether the true coverage may be lower.

  def text(self) -> str:
    """A short phrase for a status line or a summary."""
    percent = math.floor(1000 * self.coverage) / 10
    prefix = "at most " if self.upper_bound else ""
    return f"{prefix}{percent:g}% coverage, {self.epochs:.2f} epochs"

  def sentence(self) -> str:
    """The same for a report, with the epochs of each label in a mixture."""
    labels = ", ".join(f"{k} {x:.2f}" for k, x in self.epochs_by_label.items())
    labels = f" (epochs by label: {labels})" if labels else ""
    return f"Training data: {self.samples:,} samples, {self.text()}{labels}."

  def figures(self) -> dict[str, object]:
    """The figures for summary.json."""
    return self._asdict() | {"unread_shards": list(self.unread_shards)}

  def warning(self) -> str:
    """Says which shards have had no learner; empty if there are none."""
    if not self.unread_shards:
      return ""
    named = ", ".join(map(str, self.unread_shards[:_SHARDS_NAMED]))
    more = ", ..." * (len(self.unread_shards) > _SHARDS_NAMED)
    return (
      f"{len(self.unread_shards)} of data.shards = {self.shards} shards have "
      f"had no learner, so their data was not read ({named}{more}). Start "
      "learners with these numbers, or set data.shards to the number of "
      "learners in a new run."
    )


def read_coverage(
  data: bytes | None, members: Iterable[Member]
) -> Coverage | None:
  """The coverage of a run; None if the run does not record it.

  `data` is the object `keys.DATA_ORDER`, if it exists. `members` has the newest
  record of each learner.
  """
  if (order := messages.try_decode(DataOrder, data)) is None:
    return None
  newest = {x.learner: x for x in members if x.run_id == order.run_id}
  return (_of_shards if order.shards else _of_shared)(order, newest)


def _of_shards(order: DataOrder, members: dict[int, Member]) -> Coverage:
  counts = {learner: x.next_sample for learner, x in members.items()}
  total = sum(counts.values())
  covered = sum(min(counts.get(i, 0), n) for i, n in enumerate(order.shards))
  return Coverage(
    samples=order.samples,
    samples_read=total,
    coverage=min(covered / order.samples, 1.0),
    epochs=total / order.samples,
    epochs_by_label={},
    shards=len(order.shards),
    unread_shards=tuple(i for i in range(len(order.shards)) if i not in counts),
    upper_bound=order.mixed,
  )


def _of_shared(order: DataOrder, members: dict[int, Member]) -> Coverage:
  readings, counts = [], {i: x.next_sample for i, x in members.items()}
  for holder in order.holders:
    reading, member = holder.reading, members.get(holder.learner)
    # Until it claims, a restarted learner reports its predecessor's position.
    if member is not None and member.incarnation >= holder.incarnation:
      reading = advanced(reading, member.next_sample)
    if member is None or member.incarnation <= holder.incarnation:
      counts[holder.learner] = reading.first
    readings.append(reading)
  covered, epochs = {}, {}
  for pool in order.pools:
    unread = [(pool.fresh, pool.stop), *pool.spare, *pool.doubtful]
    unread += [r for x in readings for r in x.of(pool.label).ranges]
    covered[pool.label] = _covered(pool, unread)
    read = pool.end - pool.skipped - length(unread)
    epochs[pool.label] = max(read, 0) / pool.size
  # The order of all samples overlaps those of the labels.
  of_all = covered.pop(ALL, 0)
  epochs.pop(ALL, None)
  total = sum(counts.values())
  drawn = min(sum(pool.size for pool in order.pools), order.samples)
  return Coverage(
    samples=order.samples,
    samples_read=total,
    coverage=min(max(of_all, sum(covered.values())) / order.samples, 1.0),
    epochs=total / (drawn or order.samples),
    epochs_by_label=epochs,
  )


def _covered(pool: Pool, unread: list[Range]) -> int:
  """The number of samples read in the most complete epoch."""
  size = pool.size
  starts = {max(pool.end - n * size, 0) for n in (1, 2, 3)} | {0}
  missing = (
    length_within(unread, start, start + size) + (0 if start else pool.skipped)
    for start in starts
  )
  return max(size - min(missing), 0)

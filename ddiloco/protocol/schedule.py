"""Which fragments are due when, and which rounds are open to whom.

Fragment p of P is due at every t with t mod H = t_p = floor(p H / P): exactly
once in H global steps for any P and H (paper, Sec. 3.1).
"""

import dataclasses
from collections.abc import Iterator

from ddiloco.config import SyncConfig


@dataclasses.dataclass(frozen=True, slots=True)
class Schedule:
  """The rounds of a run. Global steps without a fragment are no rounds."""

  num_fragments: int  # P
  interval: int  # H, global steps
  overlap: int  # tau, steps
  # The fragments due at t, by t mod H: looked up at every transition.
  _due: list = dataclasses.field(init=False, repr=False, compare=False)

  def __post_init__(self):
    offsets = list(map(self.offset, range(self.num_fragments)))
    due = [
      tuple(p for p, offset in enumerate(offsets) if offset == t)
      for t in range(self.interval)
    ]
    object.__setattr__(self, "_due", due)

  def offset(self, fragment: int) -> int:
    """t_p, in global steps."""
    return fragment * self.interval // self.num_fragments

  def fragments(self, t: int) -> tuple[int, ...]:
    """F(t), ascending; empty if t is no round."""
    return self._due[t % self.interval] if t > 0 else ()

  def is_round(self, t: int) -> bool:
    """Whether any fragment is due at t."""
    return bool(self.fragments(t))

  def next_round(self, t: int) -> int:
    """The smallest round after t >= 0."""
    t += 1
    while not self._due[t % self.interval]:
      t += 1
    return t

  def ahead(self, t: int) -> Iterator[int]:
    """The rounds of the interval after t."""
    last = t + self.interval
    return (u for u in range(t + 1, last + 1) if self._due[u % self.interval])

  def previous_round(self, t: int) -> int:
    """The largest round before t, or 0."""
    t -= 1
    while t > 0 and not self._due[t % self.interval]:
      t -= 1
    return t if t > 0 else 0

  def shard(self, t: int, shards: int) -> int:
    """Which of the syncer's shards owns round t: offsets are dealt in turn."""
    return sum(map(bool, self._due[: t % self.interval])) % shards

  def previous_owned(self, t: int, shards: int) -> int:
    """The largest round before t that has t's owner, or 0."""
    before = self.previous_round(t)
    if shards == 1:
      return before
    while before and self.shard(before, shards) != self.shard(t, shards):
      before = self.previous_round(before)
    return before

  def version_before(self, fragment: int, t: int) -> int:
    """The newest version of a fragment that is older than t."""
    t -= 1
    behind = (t - self.offset(fragment)) % self.interval
    return t - behind if t > behind else 0

  def versions_since_full(self, t: int, every: int) -> int:
    """How many versions ago round t's fragments were due to be stored in full.

    This is for a syncer that stores them in the background: each fragment every
    `every` versions, and in turns, so that one round in `every` is due.
    """
    return (t // self.interval + self.shard(t, every)) % every

  def opens_after(self, t: int) -> int:
    """The commit a learner must have seen for round t to be open to it."""
    return self.previous_round(t - (self.overlap or 1) + 1)


def make_schedule(sync: SyncConfig) -> Schedule:
  """The schedule of a config's `sync` group."""
  return Schedule(sync.num_fragments, sync.interval_steps, sync.overlap_steps)

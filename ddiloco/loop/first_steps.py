"""Handles weights that jump before or in a loop's first step.

A loop may load pretrained weights after it has joined, or have layers that
initialize themselves from the first batch. A run that is under way has newer
weights, so `Island.step` discards a first step that may have begun elsewhere.

A new run starts from the jump instead. Merged like training, it would be added
once for each learner whose update misses a round, and halved by a peer that has
not jumped. So the learner holds its weights: a version becomes a fragment's
anchor, but leaves its values alone. Each update then brings the run closer to
them, whatever the codec and the outer step have made of the earlier ones.

The fragment is released once the versions have stopped coming closer. Its next
update has all that is still unmerged, as after an outage. So an ordinary
step that is mistaken for a jump only delays a few merges.

A first step counts as a jump if it is over four times as large as the second.
After one merge in int4, the run is still 10% off. Peers that have loaded
nothing follow the run, but the guard may refuse a jump that only one learner
makes.
"""

import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.loop.leaves import Leaves
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.sampling import sample

_STEPS_IN_A_JUMP = 4
_JUMP_MIN = 1e-3  # as a share of the weights' norm
_FAR = 0.5  # as a share of a tensor's norm


class JumpCheck(Observer):
  """Has the weights held if the first step is much larger than the second.

  A peer's version may arrive before the second step. So until then they are
  held if a tensor has moved far, and otherwise kept in case they are needed.
  """

  def __init__(
    self, leaves: Leaves, paths: Sequence[str], is_behind: Callable[[], bool]
  ) -> None:
    """A learner that `is_behind` at its first step takes the run's weights."""
    self._paths, self._is_behind = paths, is_behind
    self._start = self._sample(leaves)  # of the next step, if that is needed
    self._first: float | None = None  # the size of the first step
    self._holds: bool | None = False

  def before_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    if self._start:
      self._compare(self._start, self._sample(step.leaves))
    step.holds_weights = self._holds

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    if self._start:
      self._start = self._sample(step.leaves)

  def _compare(self, start: list[list[float]], end: list[list[float]]) -> None:
    moves = [
      (math.dist(x, y), math.hypot(*x))
      for x, y in zip(start, end, strict=True)
      if len(x) == len(y)  # A sharding may have changed.
    ]
    size = math.hypot(*(moved for moved, _ in moves))
    least = _JUMP_MIN * math.hypot(*(norm for _, norm in moves))
    if self._first is not None:
      self._holds, self._start = _STEPS_IN_A_JUMP * size < self._first, []
    elif least < size < math.inf and not self._is_behind():
      self._first = size
      self._holds = any(x > _FAR * norm > 0 for x, norm in moves) or None
    else:
      self._start = []

  def _sample(self, leaves: Leaves) -> list[list[float]]:
    samples = jax.device_get([sample(leaves[path]) for path in self._paths])
    return [np.asarray(x, np.float64).tolist() for x in samples]


_CLOSER, _MISSES_MAX = 0.97, 3


class Hold:
  """Knows which fragments are still held; all processes take part."""

  def __init__(self, num_fragments: int) -> None:
    self._nearest = [math.inf] * num_fragments  # the distance of any version
    self._misses = [0] * num_fragments  # the versions since the nearest one
    self.overwritten: dict[int, tuple[jax.Array, ...]] = {}  # to be put back

  def __contains__(self, p: int) -> bool:
    """Whether fragment p keeps its values at its next version."""
    return self._misses[p] < _MISSES_MAX

  def note_version(
    self, p: int, own: Sequence[jax.Array], version: Sequence[jax.Array]
  ) -> None:
    """Takes the pieces of a fragment, and waits for their distance."""
    distance = math.hypot(*map(_measure_distance, own, version, strict=True))
    if distance < _CLOSER * self._nearest[p]:
      self._nearest[p], self._misses[p] = distance, 0
    else:
      self._misses[p] += 1


@jax.jit
def _measure_distance(one: jax.Array, other: jax.Array) -> jax.Array:
  return jnp.sqrt(jnp.sum(jnp.square(one - other)))


def is_deleted(leaf: object) -> bool:
  """Whether the leaf is a JAX array that was donated or deleted."""
  return isinstance(leaf, jax.Array) and leaf.is_deleted()

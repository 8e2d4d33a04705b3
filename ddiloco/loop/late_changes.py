"""Notices that a script has changed its weights after its last step.

A script may change its weights in place after its last step. Early stopping and
moving averages do that, and the script keeps those weights. The last updates
are encoded from the script's own tensors. So they are sent only if the change
is no larger than the last steps, as when a loop clips its weights after each
`Island.step`.

To notice such a change, a few values of every tensor are kept after each step,
on the tensor's device. PyTorch's version counters would not do: they miss a
change through `.data`, and count a swap that is undone. A change that misses
all samples goes unnoticed. JAX's arrays never change, so they are not sampled.

Loaded weights overwrite the last steps, which therefore are not merged. A
change that is smaller than the last 16 steps counts as part of the last one.
"""

import collections
import enum
import functools
import math
from collections.abc import Callable

import numpy as np

from ddiloco.loop.interfaces import InPlaceModel
from ddiloco.loop.leaves import Leaves, Shape
from ddiloco.loop.observers import LoopStep, Observer

REASON = "its weights were changed after its last step"
_LATE_VALUES_MAX = 16  # of each tensor
_LATE_STEPS = 16  # with which a change is compared


class Change(enum.Enum):
  """What a script has done to its weights since its last step."""

  NONE = enum.auto()
  SMALL = enum.auto()  # It counts as a part of that step.
  LARGE = enum.auto()


@functools.cache
def plan_line(shape: Shape, strides: Shape) -> tuple[tuple[int], tuple[int]]:
  """Returns the shape and the strides of a line across a tensor."""
  count = min(max(shape, default=1), _LATE_VALUES_MAX) * all(shape)
  steps = [(size - 1) // max(count - 1, 1) for size in shape]
  return (count,), (max(int(np.dot(steps, strides)), 0),)


class ChangeCheck(Observer):
  """Compares the merged leaves with those that the learner has handed back."""

  def __init__(self, model: InPlaceModel | None, merged: list[str]) -> None:
    self._model, self._merged = model, merged
    self._reads = collections.deque[Callable[[], bytes]](maxlen=_LATE_STEPS + 1)

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    self._reads.append(self._sample(step.leaves, is_listed=True))

  def note(self, leaves: Leaves) -> None:
    """Takes the leaves as they are now, without waiting for a device."""
    self._reads.append(self._sample(leaves))

  def measure(self, leaves: Leaves) -> Change:
    """Returns how far the leaves are from those that were noted last."""
    if not self._reads:
      return Change.NONE
    noted, now = self._reads[-1](), self._sample(leaves)()
    if noted == now:
      return Change.NONE
    earlier = self._reads[0]()
    if not len(earlier) == len(noted) == len(now):
      return Change.LARGE
    first, last, changed = map(np.frombuffer, (earlier, noted, now))
    is_small = math.dist(last, changed) <= math.dist(first, last)
    return Change.SMALL if is_small else Change.LARGE

  def _sample(
    self, leaves: Leaves, *, is_listed: bool = False
  ) -> Callable[[], bytes]:
    """Returns what reads the samples, as the bytes of float64 values."""
    merged = self._merged
    if self._model is not None:
      own = list(map(leaves.__getitem__, merged))
      return self._model.sample(own, is_listed=is_listed)
    if not any(
      issubclass(x, np.ndarray) for x in {*map(type, leaves.values())}
    ):
      return lambda: b""
    arrays = [x for name in merged if isinstance(x := leaves[name], np.ndarray)]
    parts = [x.flat[:: x.size // _LATE_VALUES_MAX | 1] for x in arrays]
    return lambda: b"".join(x.astype(np.float64).tobytes() for x in parts)

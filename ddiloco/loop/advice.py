"""Watches a user's loop for behavior that would spoil the run's merges.

A loop gets a warning if its first losses show that a peer reads the same
batches. It is also warned of its first loss that is not finite.

A script may change its weights in place after its last step. Early stopping and
moving averages do that, and the script keeps those weights. The last updates
are encoded from the script's own tensors. So they are sent only if the change
is no larger than the last steps, as when a loop clips its weights after each
`Island.step`.

To notice such a change, a few values of every tensor are kept after each step,
on the tensor's device. PyTorch's version counters would not do: they miss a
change through `.data`, and count a swap that is undone. A change that misses
all samples goes unnoticed. JAX's arrays never change, so they are not sampled.
"""

import collections
import contextlib
import enum
import functools
import math
import threading
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.live.log import logger
from ddiloco.loop.leaves import (
  Index,
  InPlaceLeaf,
  InPlaceModel,
  Leaf,
  Leaves,
  Shape,
  on_device,
)
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.pending import Fetched
from ddiloco.report import peers
from ddiloco.store.interface import Exchange, ExchangeError

_FIRST_REPEAT_STEPS = 8


class BatchCheck(Observer):
  """Stores and compares the losses in a thread, so that no step waits.

  A peer may be behind. So it compares again after 8, 16, 32, ... more steps,
  which takes few requests however long the run is.
  """

  def __init__(self, exchange: Exchange, learner: int) -> None:
    self._exchange, self._learner = exchange, learner
    self._losses: list[float] = []
    self._is_stored = self._has_warned = False
    self._steps, self._due_step = 0, _FIRST_REPEAT_STEPS
    self._thread: threading.Thread | None = None

  def _start(self) -> None:
    self._thread = threading.Thread(target=self._check, daemon=True)
    self._thread.start()

  def after_step(self, step: LoopStep) -> None:
    """Compares if that is due, and the last comparison has ended."""
    if step.first_losses:
      self._losses = step.first_losses
      self._start()
    elif self._thread is not None:
      self._steps += 1
      is_due = self._steps >= self._due_step
      if is_due and not (self._thread.is_alive() or self._has_warned):
        self._due_step = 2 * self._steps
        self._start()

  def close(self, *, has_failed: bool) -> None:
    """Checks once more, because peers may have started later."""
    if self._thread is not None and not has_failed:
      self._thread.join()
      if not self._has_warned:
        self._check()

  def _check(self) -> None:
    with contextlib.suppress(ExchangeError):  # The learner reports outages.
      if not self._is_stored:
        self._exchange.put(
          *peers.encode_first_losses(self._learner, self._losses)
        )
        self._is_stored = True
      found = peers.find_same_batches(self._exchange)
      if found and self._learner in found.learners:
        self._has_warned = True
        logger.warning("%s.", found.text)


Sample = jax.Array | Fetched
_VALUES_MAX = 1024  # of a sample


def count_writes(leaf: Leaf) -> int:
  """Returns how often the learner has written into a leaf in place."""
  return getattr(leaf, "writes", 0)  # `isinstance` is too slow for each step.


def sample(leaf: Leaf) -> Sample:
  """Copies evenly spaced values, without waiting for a device."""
  if isinstance(leaf, InPlaceLeaf):
    return leaf.sample(_make_grid(leaf.shape))
  if isinstance(leaf, jax.Array):
    is_whole = leaf.sharding.num_devices == 1
    shard = leaf if is_whole else leaf.addressable_data(0)
    return _sample_on_device(on_device(shard))
  return np.asarray(leaf)[_make_grid(np.shape(leaf))].flatten()


@jax.jit
def _sample_on_device(array: jax.Array) -> jax.Array:
  strides = [part.step for part in _make_grid(array.shape)]
  values = jax.lax.slice(array, (0,) * array.ndim, array.shape, strides)
  return jnp.copy(values).astype(jnp.float32).ravel()


@functools.cache
def _make_grid(shape: Shape) -> Index:
  """Returns an index of evenly spaced values."""
  strides = np.ones(len(shape), int)
  while (counts := np.ceil(np.array(shape) / strides)).prod() > _VALUES_MAX:
    strides[counts.argmax()] *= 2
  return tuple(slice(None, None, int(x)) for x in strides)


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


class LossCheck(Observer):
  """Warns once. Updates that are not finite are never merged."""

  def __init__(self, learner: int) -> None:
    self._learner, self._has_warned = learner, False

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    if self._has_warned or math.isfinite(step.metrics.get("loss", 0.0)):
      return
    self._has_warned = True
    logger.warning(
      "learner %d's loss is not finite at round %d. Check its data and its "
      "learning rate. If your loop masks or normalizes weights, do that "
      "before each step too, because merges do not keep such constraints.",
      self._learner,
      step.round,
    )

"""Watches a user's loop for behavior that would spoil the run's merges.

A loop gets a warning if its first losses show that a peer reads the same
batches. It is also warned of its first loss that is not finite.

A loop may clip its weights to bounds, which `ddiloco.loop.trainer` keeps in a
merge. To find them, up to 1,024 values of a tensor are sampled after a merge
has written it, and again after the next step. A step has clipped if values that
the merge had put beyond the step's largest or smallest one are exactly equal to
that afterwards. A bound is found when three merges have shown it. It is dropped
once a step ends beyond it, or no value has been on it after eight merges in a
row.

The tensors take turns. At first one is sampled in each step, and after 16
passes only one in 16 steps. A tensor that may have a bound is sampled at each
of its merges. Constraints on a norm are not noticed.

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
from collections.abc import Callable, Iterable
from typing import NamedTuple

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
  dtype_of,
  on_device,
)
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.trainer import Range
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


Sample = jax.Array | np.ndarray
_VALUES_MAX = 1024  # of a sample


def count_writes(leaf: Leaf) -> int:
  """Returns how often the learner has written into a leaf in place."""
  return getattr(leaf, "writes", 0)  # `isinstance` is too slow for each step.


def sample(leaf: Leaf) -> Sample:
  """Copies evenly spaced values, without waiting for JAX's devices."""
  if isinstance(leaf, InPlaceLeaf):
    return leaf.read(_make_grid(leaf.shape)).ravel()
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
    self.note(step.leaves)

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

  def _sample(self, leaves: Leaves) -> Callable[[], bytes]:
    """Returns what reads the samples, as the bytes of float64 values."""
    merged = self._merged
    if self._model is not None:
      return self._model.sample([leaves[name] for name in merged])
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


_MERGES, _IDLE_MAX = 3, 8
_AT_ONCE_MAX = 8  # tensors that are sampled in one step, besides the suspects
_STEPS_MAX = 16  # for each tensor that is sampled
_DELAY = 2  # steps, after which the devices have computed a sample
# By the bytes of a value: a relative distance that rounding cannot explain, and
# how many values must come back from there. Narrow types repeat values often.
_EVIDENCE = {1: (0.25, 4), 2: (2**-7, 4)}
_WIDE_EVIDENCE = 1e-5, 1


class _Look(NamedTuple):
  step: int
  path: str
  itemsize: int
  merged: Sample
  stepped: Sample


class _Suspect(NamedTuple):
  bound: float  # times its sign
  merges: int  # that have crossed it
  idle: int = 0  # merges since a value was on it


class BoundCheck(Observer):
  """Follows the merged tensors, without waiting for the devices."""

  def __init__(self, learner: int, paths: Iterable[str]) -> None:
    self._learner = learner
    self._queue = dict.fromkeys(paths)  # The next to be sampled comes first.
    self._steps = self._sampled = 0
    self._allowance = 0.0  # how many tensors may be sampled now
    self._before: Leaves = {}
    self._writes: dict[str, int] = {}
    self._merged: dict[str, Sample] = {}
    self._looks: collections.deque[_Look] = collections.deque()
    self._suspects: dict[tuple[str, int], _Suspect] = {}  # by path and sign
    # Of each single value: where it was seen last, and its last direction.
    self._rests: dict[str, tuple[Sample, float]] = {}
    self.bounds: dict[str, Range] = {}  # It is replaced, and never changed.

  def before_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    leaves, step.bounds = step.leaves, self.bounds
    if not self._steps:
      singles = [x for x in self._queue if np.size(leaves[x]) == 1]
      self._rests = {x: (sample(leaves[x]), 0) for x in singles}
    self._steps += 1
    for path, merged in self._merged.items():
      size = dtype_of(leaves[path]).itemsize
      stepped = sample(leaves[path])
      self._looks.append(_Look(self._steps, path, size, merged, stepped))
    steps = min(1 + self._sampled // len(self._queue), _STEPS_MAX)
    self._allowance = min(self._allowance + 1 / steps, _AT_ONCE_MAX)
    paths = self._queue if self._allowance >= 1 else self._list_suspects()
    self._merged, self._before = {}, leaves
    self._writes = {path: count_writes(leaves[path]) for path in paths}

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    leaves, before, self._before = step.leaves, self._before, {}
    suspects = self._list_suspects()
    for path, writes in self._writes.items():
      leaf = leaves[path]
      if leaf is before[path] and count_writes(leaf) == writes:
        continue
      if path not in suspects:
        if self._allowance < 1:
          continue
        self._allowance -= 1
        self._sampled += 1
        self._queue[path] = self._queue.pop(path)
      self._merged[path] = sample(leaf)
    while self._looks and self._looks[0].step + _DELAY <= self._steps:
      self._judge(self._looks.popleft())

  def _list_suspects(self) -> dict[str, None]:
    return {path: None for path, _ in self._suspects}

  def _judge(self, look: _Look) -> None:
    if look.merged.shape != look.stepped.shape:  # A sharding has changed.
      return
    both = np.array(jax.device_get([look.merged, look.stepped]), np.float64)
    if not both.size or not np.isfinite(both).all():
      return
    sides = self._list_sides(look.path, both[1])
    for sign in 1, -1:
      merged, stepped = sign * both
      top, key = float(stepped.max()), (look.path, sign)
      bound, merges, idle = self._suspects.pop(key, _Suspect(top, 0))
      if sign in sides and _is_clipped(merged, stepped, look.itemsize):
        bound, merges = top, merges + 1 if top == bound else 1
      idle = 0 if top == bound else idle + 1
      if merges and top <= bound and idle < _IDLE_MAX:
        self._suspects[key] = _Suspect(bound, merges, idle)
    self._publish(look.path)

  def _list_sides(self, path: str, stepped: np.ndarray) -> list[float]:
    """Returns the signs of the bounds that these values can show.

    A single value that rests on a bound comes back from both sides. So only
    the direction in which it has arrived there counts.
    """
    if path not in self._rests:
      return [1, -1]
    last, side = self._rests[path]
    side = float(np.sign(stepped[0] - np.asarray(last)[0])) or side
    self._rests[path] = stepped, side
    return [side]

  def _publish(self, path: str) -> None:
    found = self._get_bound(path, -1), self._get_bound(path, 1)
    if found == self.bounds.get(path, (None, None)):
      return
    logger.debug("learner %d keeps %r within %s", self._learner, path, found)
    self.bounds = self.bounds | {path: found}
    if found == (None, None):
      del self.bounds[path]

  def _get_bound(self, path: str, sign: int) -> float | None:
    bound, merges, _ = self._suspects.get((path, sign), _Suspect(0.0, 0))
    return sign * bound + 0.0 if merges >= _MERGES else None


def _is_clipped(merged: np.ndarray, stepped: np.ndarray, itemsize: int) -> bool:
  """Whether a step has brought values down to its maximum exactly."""
  margin, least = _EVIDENCE.get(itemsize, _WIDE_EVIDENCE)
  top = stepped.max()
  is_at_top = stepped == top
  # Master weights also put back a single extreme, or a constant tensor.
  if stepped.size > 1 and not 1 < is_at_top.sum() < stepped.size:
    return False
  return bool((merged[is_at_top] > top + margin * abs(top)).sum() >= least)

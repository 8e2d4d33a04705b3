"""Warns a loop whose steps undo the merges, as master weights do.

It samples up to 256 values of one tensor before and after the learner's turn. A
write is undone if the next step ends less than half as far from the old values
as from the written ones. It has stayed in the opposite case. Only writes of
more than twice the size of a step count, because training may undo small ones.

The check ends with a warning after three undone writes in a row, and silently
once eight have stayed. It misses a slow pull, as of a schedule-free optimizer.
"""

import collections
import contextlib
import functools
import math
import threading
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.engine.ports import Exchange, ExchangeError
from ddiloco.live._loop.in_place import Index, InPlaceLeaf
from ddiloco.live._loop.leaves import Leaf, Leaves, Shape, on_device
from ddiloco.live.log import logger
from ddiloco.report import _undone_merges

Sample = jax.Array | np.ndarray
_VALUES_MIN, _VALUES_MAX = 8, 256
_UNDONE_MAX, _STAYED_MAX = 3, 8
_TURNS = 5  # The first three are judged; the others may still be computed.


class WriteCheck:
  """Follows one tensor, without waiting for the devices or the store."""

  def __init__(
    self, exchange: Exchange, learner: int, shapes: Mapping[str, Shape]
  ) -> None:
    """Takes the shapes of the merged tensors."""
    self._exchange, self._learner = exchange, learner
    # Vectors often have no master copy, and most rows of an embedding rest.
    paths = [x for x in shapes if len(shapes[x]) > 1] or list(shapes)
    paths.sort(key=lambda x: math.prod(shapes[x]))
    self._path = paths[len(paths) // 2]
    self._turns: collections.deque[list[Sample]] = collections.deque()
    self._leaf: Leaf = None
    self._writes = 0  # into that leaf, before the turn
    self._undone = self._stayed = 0
    self._thread: threading.Thread | None = None

  @property
  def _is_over(self) -> bool:
    return self._undone >= _UNDONE_MAX or self._stayed >= _STAYED_MAX

  def begin_turn(self, leaves: Leaves) -> None:
    """Takes the leaves that a step has made."""
    if not self._is_over:
      self._leaf = leaves[self._path]
      self._writes = count_writes(self._leaf)
      self._turns.append([sample(self._leaf)] * 2)

  def end_turn(self, leaves: Leaves, t: int) -> None:
    """Takes the leaves for the next step, and the newest round."""
    if self._is_over:
      return
    leaf, before, self._leaf = leaves[self._path], self._leaf, None
    if leaf is not before or count_writes(leaf) != self._writes:
      self._turns[-1][1] = sample(leaf)
    if len(self._turns) < _TURNS:
      return
    old, written = self._turns.popleft()
    if old is not written:
      samples = [old, written, *self._turns[0], self._turns[1][0]]
      if len({x.shape for x in samples}) == 1:  # A sharding may have changed.
        self._judge(np.array(jax.device_get(samples), np.float64))
    if self._undone >= _UNDONE_MAX:
      logger.warning("%s.", _undone_merges.describe(self._learner, t))
      self._thread = threading.Thread(target=self._store, args=[t], daemon=True)
      self._thread.start()

  def finish(self) -> None:
    """Waits until a finding is stored, within the store's deadline."""
    if self._thread is not None:
      self._thread.join()

  def _judge(self, samples: np.ndarray) -> None:
    samples = samples[:, samples[0] != samples[1]]
    if samples.shape[1] < _VALUES_MIN or not np.isfinite(samples).all():
      return
    old, written, stepped, next_start, next_end = samples
    if not 0 < 2 * math.dist(next_start, next_end) < math.dist(old, written):
      return
    from_old, from_new = math.dist(stepped, old), math.dist(stepped, written)
    if 2 * from_old < from_new:
      self._undone += 1
    elif 2 * from_new < from_old:
      self._undone, self._stayed = 0, self._stayed + 1

  def _store(self, t: int) -> None:
    with contextlib.suppress(ExchangeError):  # The learner reports outages.
      self._exchange.put(_undone_merges.make_key(self._learner, t), b"")


def count_writes(leaf: Leaf) -> int:
  """Returns how often the learner has written into a leaf in place."""
  return leaf.writes if isinstance(leaf, InPlaceLeaf) else 0


def sample(leaf: Leaf, most: int = _VALUES_MAX) -> Sample:
  """Copies evenly spaced values, without waiting for JAX's devices."""
  if isinstance(leaf, InPlaceLeaf):
    return leaf.read(_make_grid(leaf.shape, most)).ravel()
  if isinstance(leaf, jax.Array):
    is_whole = leaf.sharding.num_devices == 1
    shard = leaf if is_whole else leaf.addressable_data(0)
    return _sample_on_device(on_device(shard), most)
  return np.asarray(leaf)[_make_grid(np.shape(leaf), most)].flatten()


@functools.partial(jax.jit, static_argnums=1)
def _sample_on_device(array: jax.Array, most: int) -> jax.Array:
  strides = [part.step for part in _make_grid(array.shape, most)]
  values = jax.lax.slice(array, (0,) * array.ndim, array.shape, strides)
  return jnp.copy(values).astype(jnp.float32).ravel()


@functools.cache
def _make_grid(shape: Shape, most: int) -> Index:
  """Returns an index of evenly spaced values."""
  strides = np.ones(len(shape), int)
  while (counts := np.ceil(np.array(shape) / strides)).prod() > most:
    strides[counts.argmax()] *= 2
  return tuple(slice(None, None, int(x)) for x in strides)

"""Takes a few values of a loop's tensor, by which a change can be noticed."""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.loop.interfaces import Index, InPlaceLeaf
from ddiloco.loop.leaves import Leaf, Shape, on_device
from ddiloco.loop.pending import Fetched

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

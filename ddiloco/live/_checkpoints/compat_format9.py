"""The checksum in the checkpoints of formats 9 to 11 (releases 0.2.0 to 0.4.0).

It finds one flipped bit, but often cannot tell ones from zeros, or a tensor
from its negative. Use it only to read those checkpoints.
"""

import jax
import jax.numpy as jnp

from ddiloco.engine._streaming.device_sums import to_words


@jax.jit
def sum_arrays(arrays: list[jax.Array]) -> jax.Array:
  """For each array, the sum of its words, each times an odd weight."""
  return jnp.array([_sum(to_words(x)) for x in arrays], jnp.uint32)


def _sum(array: jax.Array) -> jax.Array:
  places, stride = jnp.uint32(1), 2
  for axis in reversed(range(array.ndim)):
    along = jax.lax.broadcasted_iota(jnp.uint32, array.shape, axis)
    places += along * jnp.uint32(stride % 2**32)
    stride *= array.shape[axis]
  return jnp.sum(array * places, dtype=jnp.uint32)

"""Checksums of arrays, computed on the devices that hold them."""

import jax
import jax.numpy as jnp


@jax.jit
def sum_arrays(arrays: list[jax.Array]) -> jax.Array:
  """A 32-bit checksum of each array, which is the same on every mesh."""
  return jnp.array([_sum(x) for x in arrays], jnp.uint32)


def _sum(array: jax.Array) -> jax.Array:
  """The sum of an array's bits as integers, each times an odd weight.

  A changed bit changes the sum, and so do numbers that have changed places.
  """
  if jnp.issubdtype(array.dtype, jax.dtypes.prng_key):
    array = jax.random.key_data(array)
  if jnp.iscomplexobj(array):
    array = jnp.stack([array.real, array.imag])
  if array.dtype != bool:
    bits = min(8 * array.dtype.itemsize, 32)
    array = jax.lax.bitcast_convert_type(array, f"uint{bits}")
  places, stride = jnp.uint32(1), 2
  for axis in reversed(range(array.ndim)):
    along = jax.lax.broadcasted_iota(jnp.uint32, array.shape, axis)
    places += along * jnp.uint32(stride % 2**32)
    stride *= array.shape[axis]
  return jnp.sum(array.astype(jnp.uint32) * places, dtype=jnp.uint32)

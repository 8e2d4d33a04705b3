"""Moves an update's payload between the devices and the host.

If the replicas of a parameter differ, so do those of its payload, although JAX
takes them for equal. Only the first is uploaded. But each device must take its
own out of its parameters, or it would keep the difference for ever, and its
host might send that again in every round. So a payload that waits on the host
keeps what each device had.
"""

import jax
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo.codecs import Payload
from ddiloco.algo.coders import Part
from ddiloco.engine.placing import put


class _HostArray:
  """This process's shards of an array. Equal replicas share their memory."""

  def __init__(self, array: jax.Array) -> None:
    self.sharding, self._first = array.sharding, np.asarray(array)
    self._shards: dict[jax.Device, np.ndarray] = {}
    for shard in array.addressable_shards:
      first, own = self._first[*shard.index, ...], np.asarray(shard.data)
      self._shards[shard.device] = first if np.array_equal(first, own) else own

  def __array__(self, dtype: None = None, copy: None = None) -> np.ndarray:
    return self._first

  def restore(self) -> jax.Array:
    """Returns the array, with every shard on the device that it came from."""
    shards = jax.device_put(list(self._shards.values()), list(self._shards))
    return jax.make_array_from_single_device_arrays(
      self._first.shape, self.sharding, shards
    )


def move_to_host(payload: Payload) -> Payload:
  """Returns a payload that needs no device memory; waits until it is ready."""
  leaves = jax.tree.leaves(payload)
  if not any(isinstance(x, jax.Array) for x in leaves):
    return payload
  for x in leaves:
    if isinstance(x, jax.Array):
      for shard in x.addressable_shards:  # JAX would copy only one replica.
        shard.data.copy_to_host_async()
  moved: Payload = jax.tree.map(_move_to_host, payload)
  return moved


def _move_to_host(x: object) -> object:
  if isinstance(x, jax.Array) and len(x.sharding.addressable_devices) > 1:
    return _HostArray(x)
  return np.asarray(x)


def place(part: Part, shardings: list[Sharding] | None) -> Part:
  """Returns a part of a payload with these shardings; None: any will do."""
  leaves, structure = jax.tree.flatten(part)
  for i, x in enumerate(leaves):
    own = getattr(x, "sharding", None)
    if shardings is not None and own != shardings[i]:
      (leaves[i],) = put([np.asarray(x)], [shardings[i]])
    elif isinstance(x, _HostArray):
      leaves[i] = x.restore()
  placed: Part = jax.tree.unflatten(structure, leaves)
  return placed

"""Brings an encoded outer step to the devices of several hosts.

Each array of the step is flattened and divided evenly among all devices, so the
hosts together receive the step once, whatever the mesh and the codec are. The
devices then exchange these shares over their own interconnect.

Each device decodes the blocks of its own shard. If a piece is not a whole
number of the codec's blocks, a device may decode all of it. With
`codec.down=none`, or after a failed check, each host receives its shards in
f32.

Devices gather the step before they decode it. Gathering is a collective, so
decoding waits until the commit is applied.
"""

import functools
from collections.abc import Sequence

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from ddiloco.algo.codecs import Payload
from ddiloco.algo.coders import Specs


def specs(payload: tuple[Specs, ...], like: Sharding) -> Specs:
  """The flat, padded arrays of a step, split over the mesh of `like`."""
  assert isinstance(like, NamedSharding)
  where = NamedSharding(like.mesh, PartitionSpec(like.mesh.axis_names))
  return tuple(
    jax.ShapeDtypeStruct(
      (_padded_size(x.size, like.num_devices),), x.dtype, sharding=where
    )
    for x in jax.tree.leaves(payload)
  )


def _padded_size(size: int, devices: int) -> int:
  return max(size + -size % devices, devices)


def flatten(payload: Payload, like: Sharding) -> list[np.ndarray]:
  """The values of the arrays that `specs` describes."""
  arrays = []
  for x in jax.tree.leaves(payload):
    missing = _padded_size(x.size, like.num_devices) - x.size
    arrays.append(np.pad(x.ravel(), (0, missing)) if missing else x.ravel())
  return arrays


@functools.cache
def gatherer(payload: tuple[Specs, ...], like: Sharding) -> jax.stages.Wrapped:
  """Jitted: the arrays of `specs` -> the step, on every device."""
  assert isinstance(like, NamedSharding)
  everywhere = NamedSharding(like.mesh, PartitionSpec())
  wanted, structure = jax.tree.flatten(payload)

  def gather_step(shares: Sequence[jax.Array]) -> Payload:
    arrays = jax.lax.with_sharding_constraint(shares, everywhere)
    pairs = zip(arrays, wanted, strict=True)
    leaves = [x[: spec.size].reshape(spec.shape) for x, spec in pairs]
    step: Payload = jax.tree.unflatten(structure, leaves)
    return step

  return jax.jit(gather_step, out_shardings=everywhere)

"""Arranges sharded tensors so that each device has whole blocks of a codec.

A codec's blocks follow the flattened tensor. If a row is not a whole number of
blocks, as in most pieces of a cut tensor, XLA gathers the tensor and every
device encodes or decodes all of it. Joining several rows into one avoids that,
and changes no byte of the encoding.
"""

import functools
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
from jax.lax import with_sharding_constraint
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from ddiloco.algo import _meshes as meshes
from ddiloco.algo import codecs
from ddiloco.algo.codecs import Codec, Payload, Shapes
from ddiloco.algo.coders import Shape
from ddiloco.config.codecs import blocked

Tensors = tuple[jax.Array, ...]


class _Rows(NamedTuple):
  shape: Shape  # with joined rows
  # The shardings that the tensor takes in turn; the last is that of the joined
  # rows too. XLA gathers a tensor whose sharding changes in two ways at once.
  route: tuple[Sharding, ...]


class BlockRows:
  """The tensors of a fragment as a codec works on them; for use in a jit."""

  def __init__(
    self, codec: Codec, shapes: Shapes, shardings: Sequence[Sharding] | None
  ) -> None:
    """Takes the tensors' shardings, or None if they are on one device."""
    self._codec, self._shapes, self._shardings = codec, shapes, shardings or ()
    if shardings is None or not blocked(codec.name):
      self._rows = [_Rows(shape, ()) for shape in shapes]
    else:
      pairs = zip(shapes, shardings, strict=True)
      self._rows = [_arrange(codec, *pair) for pair in pairs]

  def join(self, tensors: Sequence[jax.Array]) -> Tensors:
    """The tensors with joined rows. An empty residual stays empty."""
    return tuple(
      _follow(_follow(x, rows.route).reshape(rows.shape), rows.route[-1:])
      for x, rows in zip(tensors, self._rows, strict=False)
    )

  def split(self, tensors: Sequence[jax.Array]) -> Tensors:
    """The inverse of `join`."""
    return tuple(
      _follow(_follow(x, rows.route[-1:]).reshape(shape), rows.route[::-1])
      for x, shape, rows in zip(tensors, self._shapes, self._rows, strict=False)
    )

  def decode(self, payload: Payload) -> Tensors:
    """The tensors of a payload; each device decodes its own blocks."""
    shapes = tuple(rows.shape for rows in self._rows)
    return self.split(self._codec.decode(self.pin(payload), shapes))

  def pin(self, payload: Payload) -> Payload:
    """Replicates a jit's encoded argument or result, if meshes are mixed.

    Otherwise XLA may split it along one factor of a mesh axis. JAX then fails,
    because it cannot express that sharding on the first tensor's mesh.
    """
    used = [*self._shardings, *(x for rows in self._rows for x in rows.route)]
    found = [x.mesh for x in used if isinstance(x, NamedSharding)]
    if any(mesh != found[0] for mesh in found):
      everywhere = NamedSharding(found[0], PartitionSpec())
      payload = with_sharding_constraint(payload, everywhere)
    return payload


def _follow(x: jax.Array, route: Sequence[Sharding]) -> jax.Array:
  for where in route:
    x = with_sharding_constraint(x, where)
  return x


@functools.lru_cache(maxsize=1024)
def _arrange(codec: Codec, shape: Shape, where: Sharding) -> _Rows:
  plain = _Rows(shape, (codecs.row_sharding(where, shape),))
  blocks = codec.coder.spec(shape)[0].shape[0]
  if (
    not isinstance(where, NamedSharding)
    or where.is_fully_replicated
    or math.prod(shape) % blocks  # the last block is padded
    or blocks % math.prod(shape[:-1]) == 0  # rows are whole blocks already
  ):
    return plain
  return _join_rows(shape, blocks, meshes.factored(where)) or plain


def _join_rows(shape: Shape, blocks: int, where: NamedSharding) -> _Rows | None:
  """Joins the rows behind the last split axis, once those are whole blocks.

  Until then, the split moves to earlier axes, one mesh axis at a time. If none
  of them divides, the devices along that mesh axis do the same work.
  """
  names = meshes.names_of(where, len(shape))
  route, previous = [meshes.with_names(where, names)], None
  while any(names):
    last = max(axis for axis, entry in enumerate(names) if entry)
    outer = (*shape[:last], meshes.ways(where, names[last]))
    if blocks % math.prod(outer) == 0:
      return _Rows((*outer, math.prod(shape) // math.prod(outer)), tuple(route))
    name, names[last] = names[last][-1], names[last][:-1]
    target = meshes.first_divided(where, shape[:last], names, name)
    if (last, target) == previous:  # One collective makes both moves.
      route.pop()
    if target is not None:
      kept = len(meshes.names_of(route[-1], len(shape))[target])
      names[target] = (*names[target][:kept], name, *names[target][kept:])
    route.append(meshes.with_names(where, names))
    previous = last, target
  return None

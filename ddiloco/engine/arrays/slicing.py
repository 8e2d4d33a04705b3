"""Moves pieces of sharded tensors, and encoded outer steps, between devices.

A piece is sliced out of its tensor, and later written back. A layout cuts
tensors without regard to any mesh, so it may cut the axis that devices split.
Such a piece lies on a few of the tensor's devices, and its width need not
divide by their number. It is then split along its other axes instead.

XLA would gather the whole tensor on every device to move that piece, so the
collectives are written out here. They move it in chunks, which keeps a device's
temporary arrays smaller than the piece.

An encoded outer step has to reach the devices of several hosts. Each array of
the step is flattened and divided evenly among all devices, so the hosts
together receive the step once, whatever the mesh and the codec are. The devices
then exchange these shares over their own interconnect.

Devices gather the step before they decode it. Gathering is a collective, so
decoding waits until the commit is applied.

Each device decodes the blocks of its own shard. If a piece is not a whole
number of the codec's blocks, a device may decode all of it. With
`codec.down=none`, or after a failed check, each host receives its shards in
f32.

A piece of a cut tensor is partly replicated if the number of the tensor's
shards does not divide its number of parameters. An embedding of 50,257 rows
that is sharded by width is an example; padding its vocabulary avoids that.
"""

import functools
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from ddiloco.algo import meshes
from ddiloco.algo.codecs import Payload
from ddiloco.algo.coders import Specs
from ddiloco.engine.arrays.blocks import Shape

_CHUNKS = 8


class Cut(NamedTuple):
  """A piece of a tensor without its start, which is an argument of programs."""

  axis: int
  shape: Shape  # of the piece
  tensor: Sharding
  piece: Sharding

  @property
  def crosses_devices(self) -> bool:
    """Whether devices split the axis that is cut."""
    return _is_split(self.tensor, self.shape, self.axis)


def _is_split(tensor: Sharding, shape: Shape, axis: int) -> bool:
  if not isinstance(tensor, NamedSharding):
    return False
  return bool(meshes.names_of(tensor, len(shape))[axis])


@functools.lru_cache(maxsize=1024)
def piece_sharding(tensor: Sharding, shape: Shape, axis: int) -> Sharding:
  """The sharding of a piece of this shape that is cut along `axis`.

  It has as many distinct shards as the tensor, if any even split of the shape
  has. Raises `ValueError` for an uneven sharding that is not a `NamedSharding`.
  """
  if not _is_split(tensor, shape, axis):
    tensor.shard_shape(shape)
    return tensor
  assert isinstance(tensor, NamedSharding)
  candidates = (
    _move_split(tensor, shape, axis),
    _move_split(meshes.factored(tensor), shape, axis),
  )
  return min(candidates, key=lambda x: math.prod(x.shard_shape(shape)))


def _move_split(tensor: NamedSharding, shape: Shape, cut: int) -> NamedSharding:
  """Gives each mesh axis of the cut axis to the first axis that it divides."""
  names = meshes.names_of(tensor, len(shape))
  moving, names[cut] = names[cut], ()
  for name in moving:
    axis = meshes.first_divided(tensor, shape, names, name)
    if axis is not None:
      names[axis] += (name,)
  return meshes.with_names(tensor, names)


def take(cut: Cut, tensor: jax.Array, start: jax.Array) -> jax.Array:
  """The piece that begins at `start`; call it inside `jax.jit`."""
  if not cut.crosses_devices:
    width = cut.shape[cut.axis]
    return lax.dynamic_slice_in_dim(tensor, start, width, cut.axis)
  move = _Resharding(cut, tensor.shape)
  return jax.shard_map(
    move.take,
    mesh=move.piece.mesh,
    in_specs=(move.tensor.spec, jax.P()),
    out_specs=move.piece.spec,
    check_vma=False,
  )(tensor, start)


def put(
  cut: Cut, tensor: jax.Array, piece: jax.Array, start: jax.Array
) -> jax.Array:
  """The tensor with the piece written at `start`; call it inside `jax.jit`."""
  if not cut.crosses_devices:
    return lax.dynamic_update_slice_in_dim(tensor, piece, start, cut.axis)
  move = _Resharding(cut, tensor.shape)
  return jax.shard_map(
    move.put,
    mesh=move.piece.mesh,
    in_specs=(move.tensor.spec, move.piece.spec, jax.P()),
    out_specs=move.tensor.spec,
    check_vma=False,
  )(tensor, piece, start)


class _Resharding:
  """What each device does to move a piece between the two shardings.

  Here "columns" are entries of the cut axis, and "rows" are entries of the
  longest other axis. A chunk has the same rows of every shard of the piece. A
  device's window is the range of its own columns that contains all those that
  belong to the piece.
  """

  def __init__(self, cut: Cut, whole: Shape) -> None:
    assert isinstance(cut.tensor, NamedSharding)
    assert isinstance(cut.piece, NamedSharding)
    self.tensor, self.piece = cut.tensor, cut.piece
    if self.piece.mesh != self.tensor.mesh:
      self.tensor = meshes.factored(self.tensor)
    extra = int(len(whole) == 1)  # A vector gets an axis with one row.
    before = meshes.names_of(self.tensor, len(whole) + extra)
    after = meshes.names_of(self.piece, len(whole) + extra)
    self._tensor_shape = self.tensor.shard_shape(whole) + (1,) * extra
    self._piece_shape = self.piece.shard_shape(cut.shape) + (1,) * extra
    self._columns, self._width = cut.axis, cut.shape[cut.axis]
    self._window = min(self._width, self._tensor_shape[self._columns])
    self._names = before[self._columns]
    # For each axis of the piece, the mesh axes that it took from the cut axis.
    self._moved = [tuple(x for x in new if x in self._names) for new in after]
    others = [axis for axis in range(len(after)) if axis != self._columns]
    self._rows = max(others, key=lambda axis: self._piece_shape[axis])
    self._row_count = self._piece_shape[self._rows]
    self._chunk_rows = -(-self._row_count // _CHUNKS)
    self._chunks = -(-self._row_count // self._chunk_rows)
    # XLA would copy the tensor's shard to give it a new axis of size 1.
    ways = meshes.ways(self.piece, self._moved[self._rows])
    self._groups = (ways,) if ways > 1 else ()

  def take(self, shard: jax.Array, start: jax.Array) -> jax.Array:
    """This device's shard of the piece, from its shard of the tensor."""
    column, offset = self._locate(start)
    grouped = self._group(shard.reshape(self._tensor_shape))
    unmoved = tuple(x for x in self._names if x not in sum(self._moved, ()))

    def take_chunk(i: jax.Array, piece: jax.Array) -> jax.Array:
      row = self._first_row(i)
      # One device has each value, and the others add zeros to it. A sum of
      # integers keeps every bit, also of -0, subnormals and NaN.
      bits = self._read(grouped, row, column).view(piece.dtype)
      bits = _shift(bits, -offset, self._width, self._columns)
      for axis, names in enumerate(self._moved):
        if names:
          bits = lax.psum_scatter(
            bits, names, scatter_dimension=axis, tiled=True
          )
      bits = lax.psum(bits, unmoved)
      return lax.dynamic_update_slice_in_dim(piece, bits, row, self._rows)

    piece = jnp.zeros(self._piece_shape, f"uint{8 * shard.dtype.itemsize}")
    piece = lax.fori_loop(0, self._chunks, take_chunk, piece)
    return piece.reshape(piece.shape[: shard.ndim]).view(shard.dtype)

  def put(
    self, shard: jax.Array, piece: jax.Array, start: jax.Array
  ) -> jax.Array:
    """This device's shard of the tensor, with its columns of the piece."""
    column, offset = self._locate(start)

    def put_chunk(i: jax.Array, grouped: jax.Array) -> jax.Array:
      row = self._first_row(i)
      new = lax.dynamic_slice_in_dim(
        piece.reshape(self._piece_shape), row, self._chunk_rows, self._rows
      )
      for axis, names in enumerate(self._moved):
        if names:
          new = lax.all_gather(new, names, axis=axis, tiled=True)
      new = _shift(new, offset, self._window, self._columns)
      place = offset + lax.broadcasted_iota(jnp.int32, new.shape, self._columns)
      inside = (place >= 0) & (place < self._width)
      new = lax.select(inside, new, self._read(grouped, row, column))
      corner = self._corner(row, column)
      return lax.dynamic_update_slice(grouped, self._group(new), corner)

    grouped = self._group(shard.reshape(self._tensor_shape))
    grouped = lax.fori_loop(0, self._chunks, put_chunk, grouped)
    return grouped.reshape(shard.shape)

  def _locate(self, start: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The window's first column: in this device's shard, and in the piece."""
    count = self._tensor_shape[self._columns]
    first = lax.axis_index(self._names) * count
    column = jnp.clip(start - first, 0, count - self._window)
    return column, first + column - start

  def _first_row(self, i: jax.Array) -> jax.Array:
    """Where chunk i begins. The last one may overlap the one before it."""
    last = self._row_count - self._chunk_rows
    return jnp.minimum(i * self._chunk_rows, last).astype(jnp.int32)

  def _group(self, x: jax.Array) -> jax.Array:
    """Splits the rows into [shards of the piece, rows of a shard]."""
    before, after = x.shape[: self._rows], x.shape[self._rows + 1 :]
    return x.reshape(*before, *self._groups, -1, *after)

  def _corner(self, row: jax.Array, column: jax.Array) -> list[jax.Array]:
    """The index at which a chunk of the window begins in a grouped shard."""
    corner = [jnp.int32(0)] * len(self._tensor_shape)
    corner[self._columns], corner[self._rows] = column, row
    if self._groups:
      corner.insert(self._rows, jnp.int32(0))
    return corner

  def _read(
    self, grouped: jax.Array, row: jax.Array, column: jax.Array
  ) -> jax.Array:
    """One chunk of the window."""
    sizes = list(self._tensor_shape)
    sizes[self._columns] = self._window
    sizes[self._rows : self._rows + 1] = *self._groups, self._chunk_rows
    chunk = lax.dynamic_slice(grouped, self._corner(row, column), sizes)
    return lax.collapse(chunk, self._rows, self._rows + 1 + len(self._groups))


def _shift(x: jax.Array, start: jax.Array, size: int, axis: int) -> jax.Array:
  """Entries `start` to `start + size` along an axis; zeros outside of `x`."""
  padding = [(size, size) if i == axis else (0, 0) for i in range(x.ndim)]
  start = jnp.clip(start + size, 0, x.shape[axis] + size)
  return lax.dynamic_slice_in_dim(jnp.pad(x, padding), start, size, axis)


def share_specs(payload: tuple[Specs, ...], like: Sharding) -> Specs:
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


def flatten_shares(payload: Payload, like: Sharding) -> list[np.ndarray]:
  """The values of the arrays that `share_specs` describes."""
  arrays = []
  for x in jax.tree.leaves(payload):
    missing = _padded_size(x.size, like.num_devices) - x.size
    arrays.append(np.pad(x.ravel(), (0, missing)) if missing else x.ravel())
  return arrays


@functools.cache
def share_gatherer(
  payload: tuple[Specs, ...], like: Sharding
) -> jax.stages.Wrapped:
  """Jitted: the arrays of `share_specs` -> the step, on every device."""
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

"""Keeps the pieces of a learner's fragments in the chunks of `algo.partition`.

The chunks are a learner's arrays, in NumPy or in JAX. A piece that is shorter
than a block keeps its shape, and is an array of its own after the others.

In JAX, one call packs a whole fragment, and one unpacks it. The pieces lie in
the order of their shapes, so fragments with the same shapes share a program.
"""

import functools
import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo import partition
from ddiloco.algo.codecs import Codec, Payload, Shapes
from ddiloco.algo.coders import Shape
from ddiloco.algo.fragments import Layout, Piece
from ddiloco.config import Config

Arrays = tuple[Any, ...]  # of NumPy or of JAX
Index = tuple[slice, ...]
Shardings = tuple[Sharding, ...]

# These encode and decode a zero as a zero, whatever else its block holds.
_CODECS = "f32", "bf16", "int8", "int4", "e3m0", "asym2"
_ROOM = 2  # Larger chunks than the syncer's shorten a loop's pause.


def is_possible(config: Config) -> bool:
  """Whether nothing in a run needs a learner's arrays tensor by tensor."""
  codec, sync = config.codec, config.sync
  return (
    codec.up in _CODECS
    and codec.down in (*_CODECS, "none")
    and codec.rounding == "nearest"
    and not (sync.correction or sync.eager or config.snapshot.every_rounds)
  )


class Segment(NamedTuple):
  """A box of a tensor that lies in one of a fragment's arrays."""

  tensor: int
  box: Index  # in the tensor
  shape: Shape
  array: int
  start: int  # in the flattened array

  def view(self, arrays: Sequence[np.ndarray]) -> np.ndarray:
    """Returns its values in these contiguous arrays."""
    stop = self.start + math.prod(self.shape)
    return arrays[self.array].ravel()[self.start : stop].reshape(self.shape)


class _Places(NamedTuple):
  """Where the packed pieces lie, if the chunks are laid end to end."""

  shapes: Shapes
  starts: tuple[int, ...]
  edges: tuple[int, ...]  # where the chunks begin, followed by their end


class Packing:
  """Converts between the pieces of each fragment and a learner's arrays."""

  def __init__(self, layout: Layout, block_size: int | None = None) -> None:
    """Without a `block_size`, every piece stays an array of its own."""
    self.layout, least = layout, block_size or math.inf
    self._pieces = list(map(layout.shapes, range(layout.num_fragments)))
    self._loose = [
      {i: x for i, x in enumerate(shapes) if math.prod(x) < least}
      for shapes in self._pieces
    ]
    packed = [
      tuple(x for x in y if math.prod(x) >= least) for y in self._pieces
    ]
    self.has_chunks = any(packed)
    grid = partition.choose_grid(packed, block_size or 1, _ROOM)
    self._chunks = [
      _arrange(shapes, loose, grid)
      for shapes, loose in zip(self._pieces, self._loose, strict=True)
    ]
    self._shapes = [
      (*(x.shape for x in chunks), *loose.values())
      for chunks, loose in zip(self._chunks, self._loose, strict=True)
    ]
    self._order: list[list[int]] = []  # of the packed pieces
    self._places: list[_Places] = []
    for shapes, chunks in zip(self._pieces, self._chunks, strict=True):
      edges, starts = partition.find_starts(chunks)
      own = tuple(shapes[i] for i in starts)
      self._order.append(list(starts))
      self._places.append(_Places(own, tuple(starts.values()), tuple(edges)))
    self._segments: dict[int, list[Segment]] = {}

  def count_chunks(self, p: int) -> int:
    """Returns how many of fragment p's arrays are chunks."""
    return len(self._chunks[p])

  def shapes(self, p: int) -> Shapes:
    """Returns the shapes of fragment p's arrays."""
    return self._shapes[p]

  def list_shardings(self, p: int, of_pieces: Shardings) -> Shardings:
    """Returns those of the arrays. Chunks need all pieces on one device."""
    return of_pieces[:1] * len(self.shapes(p)) if self.has_chunks else of_pieces

  def list_dtypes(self, p: int, dtypes: Sequence[np.dtype]) -> list[np.dtype]:
    """Returns types for the arrays that can hold pieces of these types."""
    loose = self._loose[p]
    packed = [dtypes[i] for i in self._order[p]]
    chunks = [_find_common(packed)] * self.count_chunks(p) if packed else []
    return chunks + [dtypes[i] for i in loose]

  def pack(self, p: int, pieces: Sequence[Any]) -> Arrays:
    """Returns the arrays of fragment p, in NumPy or JAX like the pieces."""
    if not (packed := [pieces[i] for i in self._order[p]]):
      return tuple(pieces)
    places = self._places[p]
    if isinstance(packed[0], np.ndarray):
      chunks = _pack_on_host(places, packed)
    else:
      chunks = _jit_packer(places, packed[0].sharding)(packed)
    return *chunks, *(pieces[i] for i in self._loose[p])

  def unpack(self, p: int, arrays: Sequence[Any]) -> Arrays:
    """The inverse of `pack`, but the pieces get the types of the arrays."""
    if not (count := self.count_chunks(p)):
      return tuple(arrays)
    places, chunks = self._places[p], tuple(arrays[:count])
    if isinstance(chunks[0], np.ndarray):
      pieces = _unpack_on_host(places, chunks)
    else:
      pieces = _jit_unpacker(places)(chunks)
    indices = *self._order[p], *self._loose[p]
    by_piece = dict(zip(indices, (*pieces, *arrays[count:]), strict=True))
    return tuple([by_piece[i] for i in range(len(by_piece))])

  def pack_payload(self, p: int, codec: Codec, payload: Payload) -> Payload:
    """Returns the parts of the arrays, given those of the pieces."""
    parts = (chunk.pack_part(codec, payload) for chunk in self._chunks[p])
    return *parts, *(payload[i] for i in self._loose[p])

  def unpack_payload(self, p: int, codec: Codec, payload: Payload) -> Payload:
    """The inverse of `pack_payload`. It waits for the chunks' parts."""
    if not (count := self.count_chunks(p)):
      return payload
    loose = dict(zip(self._loose[p], payload[count:], strict=True))
    parts = tuple(
      loose.get(i) or tuple(np.empty(x.shape, x.dtype) for x in specs)
      for i, specs in enumerate(codec.payload_spec(self._pieces[p]))
    )
    for chunk, part in zip(self._chunks[p], payload, strict=False):
      chunk.unpack_part(part, parts)
    return parts

  def list_segments(self, p: int) -> list[Segment]:
    """Returns where the values of fragment p lie in its arrays."""
    if p not in self._segments:
      self._segments[p] = list(self._find_segments(p))
    return self._segments[p]

  def _find_segments(self, p: int) -> Iterator[Segment]:
    pieces, shapes = self.layout.pieces(p), self._pieces[p]
    for array, chunk in enumerate(self._chunks[p]):
      for i, values, place, _ in chunk.spans:
        piece, start = pieces[i], place.start
        for box in partition.cut_boxes(shapes[i], values):
          shape = tuple(x.stop - x.start for x in box)
          index = piece.index if shape == shapes[i] else _locate(box, piece)
          yield Segment(piece.tensor, index, shape, array, start)
          start += math.prod(shape)
    for array, i in enumerate(self._loose[p], self.count_chunks(p)):
      yield Segment(pieces[i].tensor, pieces[i].index, shapes[i], array, 0)

  def clear_padding(self, p: int, arrays: Sequence[np.ndarray]) -> None:
    """Writes zeros wherever the chunks have no segment."""
    for chunk, array in zip(self._chunks[p], arrays, strict=False):
      chunk.clear_padding(array)


def _locate(box: Index, piece: Piece) -> Index:
  """Returns where a box of a piece lies in the tensor."""
  shifts = (piece.start * (i == piece.axis) for i in range(len(box)))
  pairs = zip(box, shifts, strict=True)
  return tuple(slice(x.start + shift, x.stop + shift) for x, shift in pairs)


def _arrange(
  shapes: Shapes, loose: Collection[int], grid: partition.Grid
) -> list[partition.Chunk]:
  """Returns the chunks of the pieces that are not loose."""
  packed = (i for i in range(len(shapes)) if i not in loose)
  order = sorted(packed, key=shapes.__getitem__)
  return [
    chunk._replace(
      spans=tuple(x._replace(tensor=order[x.tensor]) for x in chunk.spans)
    )
    for chunk in partition.arrange(tuple(shapes[i] for i in order), {}, grid)
  ]


def _find_common(dtypes: Iterable[np.dtype]) -> np.dtype:
  """Returns a type that can hold values of all these types."""
  if len(found := set(dtypes)) == 1:
    return found.pop()
  return np.dtype("f8" if np.dtype("f8") in found else "f4")


def _pack_on_host(places: _Places, pieces: Sequence[np.ndarray]) -> Arrays:
  dtype = _find_common(x.dtype for x in pieces)
  flat = partition.allocate((places.edges[-1],), dtype)
  flat.view(np.uint8).fill(0)
  for x, start in zip(pieces, places.starts, strict=True):
    flat[start : start + x.size] = x.ravel()
  return tuple(flat[i:j] for i, j in itertools.pairwise(places.edges))


def _unpack_on_host(places: _Places, chunks: Sequence[np.ndarray]) -> Arrays:
  flat = np.concatenate(chunks) if len(chunks) > 1 else chunks[0]
  pairs = zip(places.starts, places.shapes, strict=True)
  return tuple(flat[i : i + math.prod(x)].reshape(x) for i, x in pairs)


@functools.cache
def _jit_packer(places: _Places, where: Sharding) -> jax.stages.Wrapped:
  """Jitted: pieces -> chunks. One program takes committed pieces and others."""

  def pack(pieces: Sequence[jax.Array]) -> Arrays:
    dtype, parts = _find_common(x.dtype for x in pieces), []
    rooms = np.diff([*places.starts, places.edges[-1]])
    for x, room in zip(pieces, rooms, strict=True):
      parts += [x.astype(dtype).ravel(), jnp.zeros(room - x.size, dtype)]
    flat = jnp.concatenate([x for x in parts if x.size])
    return tuple(flat[i:j] for i, j in itertools.pairwise(places.edges))

  return jax.jit(pack, in_shardings=where, out_shardings=where)


@functools.cache
def _jit_unpacker(places: _Places) -> jax.stages.Wrapped:
  """Jitted: chunks -> pieces."""

  def unpack(chunks: Sequence[jax.Array]) -> Arrays:
    flat = jnp.concatenate(chunks)
    # With starts that it cannot see, XLA compiles one kernel for each shape
    # instead of one for each piece.
    starts = jax.lax.optimization_barrier(list(map(np.int32, places.starts)))
    return tuple(
      jax.lax.dynamic_slice_in_dim(
        flat, start, math.prod(shape), allow_negative_indices=False
      ).reshape(shape)
      for start, shape in zip(starts, places.shapes, strict=True)
    )

  return jax.jit(unpack)

"""Moves the pieces of leaves that are changed in place, as in PyTorch."""

import functools
from collections.abc import (
  MutableSequence,
  Sequence,
)
from typing import cast

import jax
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo.packing import Packing
from ddiloco.engine.arrays.placing import put
from ddiloco.engine.syncer.stepping import BufferPool
from ddiloco.loop.leaves import (
  Leaf,
)
from ddiloco.loop.pieces import Arrays, LeafPieces

_F32 = np.dtype(np.float32)
_describe = functools.lru_cache(maxsize=1024)(jax.ShapeDtypeStruct)


class InPlacePieces(LeafPieces):
  """The same for `InPlaceLeaf`s, of which nothing but the pieces is copied.

  The copies lie in reused host memory, which XLA reads without another copy.
  They stay NumPy arrays, because `device_put` takes longer than the program of
  a small tensor.
  """

  def __init__(self, packing: Packing, homes: Sequence[Sharding]) -> None:
    super().__init__(packing, homes)
    layout = packing.layout
    sizes = map(layout.fragment_bytes, range(layout.num_fragments))
    self._buffers = BufferPool(sum(sizes))

  def _allocate(self, p: int, leaves: Sequence[Leaf]) -> list[np.ndarray]:
    dtypes = self._packing.list_dtypes(p, self.dtypes(p, leaves))
    specs = map(_describe, self._packing.shapes(p), dtypes, strict=True)
    return self._buffers.allocate(list(specs))

  def take_narrow(self, p: int, leaves: Sequence[Leaf]) -> Arrays:
    """See `Parameters`."""
    copies = self._allocate(p, leaves)
    self._packing.clear_padding(p, copies)
    for x in self._packing.list_segments(p):
      leaves[x.tensor].read_into(x.box, x.view(copies))
    return cast(Arrays, tuple(copies))

  def narrow(self, p: int, pieces: Arrays, leaves: Sequence[Leaf]) -> Arrays:
    """See `Parameters`."""
    if (dtypes := set(self.dtypes(p, leaves))) <= {_F32}:
      return pieces
    copies = self._allocate(p, leaves)
    convert = leaves[self._pieces[p][0].tensor].convert
    for array, copy in zip(pieces, copies, strict=True):
      convert(np.asarray(array), copy)  # XLA computes the next one meanwhile.
    # A chunk that holds tensors of several types is wider than some of them.
    for x in self._packing.list_segments(p) if len(dtypes) > 1 else ():
      view, rounded = x.view(copies), np.empty(x.shape, leaves[x.tensor].dtype)
      convert(view, rounded)
      convert(rounded, view)
    return cast(Arrays, tuple(copies))

  def widen(self, p: int, pieces: Arrays) -> Arrays:
    """See `LeafPieces`."""
    if any(isinstance(x, np.ndarray) for x in pieces):
      pieces = put([np.asarray(x, _F32) for x in pieces], self.shardings[p])
    return pieces

  def put(
    self, p: int, leaves: MutableSequence[Leaf], values: Sequence[jax.Array]
  ) -> None:
    """See `DevicePieces`."""
    arrays = list(map(np.asarray, values))
    for x in self._packing.list_segments(p):
      leaves[x.tensor].merge(x.box, x.view(arrays))

"""Moves the pieces of leaves that are changed in place, as in PyTorch."""

import collections
import functools
import math
import weakref
from collections.abc import MutableSequence, Sequence
from typing import cast

import jax
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo import partition
from ddiloco.algo.packing import Packing
from ddiloco.engine.arrays.placing import put
from ddiloco.engine.learner.background import Addition, LatePieces
from ddiloco.loop.interfaces import Transfers
from ddiloco.loop.leaves import Leaf
from ddiloco.loop.pieces import Arrays, LeafPieces

_F32 = np.dtype(np.float32)
_SPARE_FRAGMENTS = 2  # A step may send one fragment, and apply another.
_describe = functools.lru_cache(maxsize=1024)(jax.ShapeDtypeStruct)


class _Recycler:
  """Allocates arrays in memory that earlier ones of their size have left.

  New pages would take three times as long as the copy that fills them. Any
  thread may call it, and an array may be freed at any time, so it has no lock.
  """

  def __init__(self, spare_bytes_max: int) -> None:
    self._spare_bytes_max = spare_bytes_max
    self._spares = collections.defaultdict[int, list[np.ndarray]](list)

  def allocate(self, specs: Sequence[jax.ShapeDtypeStruct]) -> list[np.ndarray]:
    """Returns uninitialized arrays."""
    return [
      np.ndarray(x.shape, x.dtype, self._lend(math.prod(x.shape), x.dtype))
      for x in specs
    ]

  def _lend(self, count: int, dtype: np.dtype) -> np.ndarray:
    size = count * dtype.itemsize
    try:
      block = self._spares[size].pop()
    except IndexError:
      block = partition.allocate((size,), np.uint8)
    # Every view of the memory has this array as its base, and keeps it alive.
    lent = np.frombuffer(block.data, np.uint8)
    weakref.finalize(lent, self._take_back, block)
    return lent

  def _take_back(self, block: np.ndarray) -> None:
    spare = sum(size * len(x) for size, x in list(self._spares.items()))
    if spare + block.size <= self._spare_bytes_max:
      self._spares[block.size].append(block)


class InPlacePieces(LeafPieces):
  """The pieces of `InPlaceLeaf`s, of which nothing else is copied.

  The copies lie in reused host memory, which XLA reads without another copy.
  They stay NumPy arrays, because `device_put` takes longer than the program of
  a small tensor.
  """

  def __init__(self, packing: Packing, homes: Sequence[Sharding]) -> None:
    """See `LeafPieces`."""
    super().__init__(packing, homes)
    sizes = (
      _F32.itemsize * sum(map(math.prod, packing.shapes(p)))
      for p in range(packing.layout.num_fragments)
    )
    self._allocate = _Recycler(_SPARE_FRAGMENTS * max(sizes)).allocate

  def _describe(
    self, p: int, leaves: Sequence[Leaf]
  ) -> list[jax.ShapeDtypeStruct]:
    dtypes = self._packing.list_dtypes(p, self.dtypes(p, leaves))
    return list(map(_describe, self._packing.shapes(p), dtypes, strict=True))

  def _get_transfers(self, p: int, leaves: Sequence[Leaf]) -> Transfers:
    return cast(Transfers, leaves[self._pieces[p][0].tensor].transfers)

  def copy_out(self, p: int, leaves: Sequence[Leaf]) -> Sequence[jax.Array]:
    """See `InPlaceTrainer`."""
    specs, segments = self._describe(p, leaves), self._packing.list_segments(p)
    transfers = self._get_transfers(p, leaves)
    arrays, wait = transfers.copy_out(leaves, segments, specs, self._allocate)

    @functools.cache
    def finish() -> Arrays:
      wait()
      self._packing.clear_padding(p, arrays)
      return cast(Arrays, tuple(arrays))

    return LatePieces(len(specs), finish)

  def stage(self, p: int, leaves: Sequence[Leaf], change: Arrays) -> Addition:
    """See `InPlaceTrainer`."""
    arrays, segments = map(np.asarray, change), self._packing.list_segments(p)
    return self._get_transfers(p, leaves).stage(leaves, segments, list(arrays))

  def take_narrow(self, p: int, leaves: Sequence[Leaf]) -> Arrays:
    """See `Parameters`."""
    return tuple(self.copy_out(p, leaves))

  def narrow(self, p: int, pieces: Arrays, leaves: Sequence[Leaf]) -> Arrays:
    """See `Parameters`."""
    if (dtypes := set(self.dtypes(p, leaves))) <= {_F32}:
      return pieces
    copies = self._allocate(self._describe(p, leaves))
    convert = self._get_transfers(p, leaves).convert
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

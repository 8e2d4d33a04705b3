"""Allocates the memory of the syncer's versions.

Large versions live outside the heap. Every round makes a new version of a
fragment and frees the old one. In the C library's heap, small allocations split
the freed blocks, which then fit no later version: within a few intervals the
process is half as large again as its arrays. Taking new pages for every version
would double a round's CPU time. So a round writes its version to the pages of
one that is no longer used.
"""

import contextlib
import gc
import itertools
import math
import mmap
import sys
import weakref
from collections.abc import Sequence
from typing import NamedTuple

import jax
import numpy as np

from ddiloco.algo import (
  partition,
)

MODEL_BYTES_MIN = 1 << 26  # The heap's waste does not matter for smaller ones.
_ALIGNMENT = 64  # at which XLA reads an array without copying it
_SPARES_MAX = 1  # unused mappings that are kept, for rounds that overlap


class _Mapping(NamedTuple):
  memory: mmap.mmap
  # Every view of the memory has this array as its base, and keeps it alive.
  base: weakref.ref[np.ndarray]


class BufferPool:
  """Allocates the versions of one syncer, for one thread at a time."""

  def __init__(self, model_bytes: int) -> None:
    """Takes the size of the model's parameters."""
    self._in_heap = model_bytes < MODEL_BYTES_MIN
    self._mappings: list[_Mapping] = []
    self._following = 0

  def expect(self, following: int) -> None:
    """Takes how many versions the round makes after the next one."""
    self._following = following

  def allocate(self, specs: Sequence[jax.ShapeDtypeStruct]) -> list[np.ndarray]:
    """Returns uninitialised arrays.

    Their memory is used again only when nothing refers to any of them. A
    version that is still being uploaded is therefore left intact.
    """
    sizes = [math.prod(x.shape) * x.dtype.itemsize for x in specs]
    padded = (size + -size % _ALIGNMENT for size in sizes)
    *starts, end = itertools.accumulate(padded, initial=0)
    memory = self._take_memory(end)
    return [
      np.ndarray(x.shape, x.dtype, memory, start)
      for x, start in zip(specs, starts, strict=True)
    ]

  def _take_memory(self, size: int) -> np.ndarray:
    if self._in_heap or not size:
      return partition.allocate((size,), np.uint8)
    gc.collect(0)  # JAX drops the inputs of finished programs at a collection.
    used: list[_Mapping] = []
    free: list[_Mapping] = []
    for mapping in self._mappings:
      (free if mapping.base() is None else used).append(mapping)
    free.sort(key=lambda x: abs(len(x.memory) - size))
    memory = _map_pages(size, free.pop(0).memory if free else None)
    base = np.frombuffer(memory, np.uint8)
    taken = _Mapping(memory, weakref.ref(base))
    self._mappings = [*used, taken, *free[: _SPARES_MAX + self._following]]
    return base


def _map_pages(size: int, unused: mmap.mmap | None) -> mmap.mmap:
  """A mapping of this size, with the pages of an unused one if possible."""
  if sys.platform != "linux":  # Other systems cannot resize a mapping.
    return mmap.mmap(-1, size, mmap.MAP_PRIVATE)
  if unused is not None:
    unused.resize(size)
    return unused
  memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
  with contextlib.suppress(OSError):  # a kernel without huge pages
    memory.madvise(mmap.MADV_HUGEPAGE)
  return memory

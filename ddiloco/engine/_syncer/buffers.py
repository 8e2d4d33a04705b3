"""Keeps each fragment of a large model at a fixed place, outside the heap.

Every round allocates a new version of a fragment and frees the old one. In the
C library's heap, small allocations split the freed blocks, which then fit no
later version: within a few intervals the process is half as large again as its
arrays. Taking new pages for every version would double a round's CPU time.
Copying the version to a place of its own costs about a tenth.
"""

import concurrent.futures
import gc
import itertools
import mmap
import weakref
from collections.abc import Sequence

import numpy as np

MODEL_BYTES_MIN = 1 << 26  # The heap's waste does not matter for smaller ones.
_ALIGNMENT = 64  # at which XLA reads an array without copying it
_TASK_BYTES = 1 << 25


class Home:
  """The place of one fragment's arrays."""

  def __init__(self) -> None:
    self._memory: mmap.mmap | None = None
    self._block: weakref.ref[np.ndarray] | None = None

  def take(self, arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Returns read-only copies of the arrays.

    They replace the previous copies in place only if nothing refers to those
    any more. A version that is still being uploaded is therefore left intact.
    """
    sizes = (-(-x.nbytes // _ALIGNMENT) * _ALIGNMENT for x in arrays)
    *starts, end = itertools.accumulate(sizes, initial=0)
    block = self._free_block(max(end, 1))
    copies, targets, sources = [], [], []
    for start, array in zip(starts, arrays, strict=True):
      target = block[start : start + array.nbytes]
      source = array.reshape(-1).view(np.uint8)
      for first in range(0, array.nbytes, _TASK_BYTES):
        targets.append(target[first : first + _TASK_BYTES])
        sources.append(source[first : first + _TASK_BYTES])
      copies.append(target.view(array.dtype).reshape(array.shape))
      copies[-1].flags.writeable = False
    with concurrent.futures.ThreadPoolExecutor(
      -(-len(block) // _TASK_BYTES)
    ) as pool:
      list(pool.map(np.copyto, targets, sources))
    return copies

  def _free_block(self, size: int) -> np.ndarray:
    gc.collect(0)  # JAX drops the inputs of finished programs at a collection.
    in_use = self._block is not None and self._block() is not None
    if self._memory is None or len(self._memory) != size or in_use:
      self._memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
    # Every view of the memory has this array as its base, and keeps it alive.
    block = np.frombuffer(self._memory, np.uint8)
    self._block = weakref.ref(block)
    return block

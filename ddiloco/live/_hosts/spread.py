"""Sends blocks of arrays between an island's first process and the others.

Each process sends and receives only what its own devices hold.
"""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from ddiloco.engine._streaming import blocks as blocks_lib
from ddiloco.engine._streaming.blocks import Assembly, Block, Box
from ddiloco.live.island import Island


class Scatter:
  """The first process's `Sink` for arrays that lie on all processes."""

  def __init__(self, island: Island, own: Assembly):
    self._island, self._own = island, own

  def write(self, slot: int, box: Box, values: np.ndarray) -> None:
    """Gives each process its share of a box."""
    for process in self._island.arrays:
      share = blocks_lib.share_of(process, self._own.slots[slot], box, values)
      if blobs := [blocks_lib.as_bytes(part) for part in share if part.size]:
        self._island.tell_one(process, "block", slot, box, blobs=blobs)
    self._own.write(slot, box, values)


class Gather:
  """The first process's `Fetch` for arrays that lie on all processes.

  The others send only what is asked for, so a reader can stop at any time. Only
  one thread may gather at a time.
  """

  def __init__(self, island: Island, number: int, tree: Any):
    """Takes arrays, and the number under which the others keep theirs."""
    self._island, self._number = island, number
    self.tree = jax.tree.map(_raw, tree)  # blocks must be of these arrays
    leaves = jax.tree.leaves(self.tree)
    self._places = {id(leaf): i for i, leaf in enumerate(leaves)}

  def __call__(self, blocks: Sequence[Block]) -> list[np.ndarray]:
    """The values of the blocks."""
    wanted = [(self._places[id(array)], box) for array, box in blocks]
    self._island.tell("gather", self._number, wanted)
    shares: list[tuple[int, Any]] = [(0, blocks_lib.own_shares(blocks))]
    for process, link in self._island.arrays.items():
      shares.append((process, link.receive().blobs))
    return blocks_lib.join_shares(blocks, shares)


def send_shares(island: Island, tree: Any, wanted: Sequence[Any]) -> None:
  """Answers a `Gather` with this process's shares of the blocks it wants."""
  leaves = jax.tree.leaves(tree)
  blocks = [(_raw(leaves[i]), tuple(map(tuple, box))) for i, box in wanted]
  island.arrays[0].send("parts", blobs=blocks_lib.own_shares(blocks))


def _raw(leaf: Any) -> Any:
  """A leaf, but for random keys their numbers; no program is started."""
  keys = isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(
    leaf.dtype, jax.dtypes.prng_key
  )
  return jax.random.key_data(leaf) if keys else leaf

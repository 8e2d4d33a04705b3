"""Collects pieces of tensors on disk, to read them back in another order.

A fragment may hold a few columns of every layer, but a file holds whole rows of
one layer after another. Writing each piece into its place would take a small
write for every row, and rewrite each page of the file many times.
"""

import os
from collections.abc import Mapping
from typing import IO

import numpy as np

from ddiloco.lm._tensors import boxes


class Spool(boxes.Tensors):
  """Tensors whose pieces are appended to a file. Methods raise `OSError`."""

  def __init__(self, file: IO[bytes], specs: Mapping[str, boxes.Spec]):
    """Empties the file, which the caller keeps open."""
    self.specs = specs
    self._file = file
    self._offsets: dict[str, dict[boxes.Box, int]] = {x: {} for x in specs}
    file.truncate(0)

  def add(self, name: str, index: boxes.Index, values: np.ndarray) -> None:
    """Stores a piece. It replaces one with the same index."""
    shape, dtype = self.specs[name]
    box = boxes.from_index(index, shape)
    assert values.shape == boxes.shape_of(box), (name, values.shape, box)
    self._offsets[name][box] = self._file.seek(0, os.SEEK_END)
    for block in boxes.split(boxes.whole(values.shape)):
      part = np.asarray(values[boxes.to_index(block)], dtype)
      self._file.write(boxes.as_bytes(part))
    self._file.flush()

  def read(self, name: str, box: boxes.Box) -> np.ndarray:
    """Assembles a box from the pieces that cover it."""
    values = np.empty(boxes.shape_of(box), self.specs[name].dtype)
    filled = 0
    for piece, offset in self._offsets[name].items():
      shared = boxes.intersect(box, piece)
      if count := boxes.count_values(shared):
        spec = boxes.Spec(boxes.shape_of(piece), values.dtype)
        values[boxes.to_index(boxes.locate(shared, box))] = boxes.read_box(
          self._file.fileno(), offset, spec, boxes.locate(shared, piece)
        )
        filled += count
    assert filled == values.size, f"the pieces of {name} do not cover {box}"
    return values

"""The geometry of boxes, which are rectangular parts of tensors."""

import itertools
import math
from collections.abc import Iterator

Shape = tuple[int, ...]
Box = tuple[range, ...]  # a contiguous range along every axis
Index = tuple[slice, ...]  # contiguous ranges; missing axes are whole
Bounds = tuple[tuple[int, int], ...]  # a box in a message: starts and stops


def whole(shape: Shape) -> Box:
  """The box that covers a tensor."""
  return tuple(map(range, shape))


def shape_of(box: Box) -> Shape:
  """The shape of a box's values."""
  return tuple(map(len, box))


def count_values(box: Box) -> int:
  """The number of values in a box."""
  return math.prod(shape_of(box))


def from_index(index: Index, shape: Shape) -> Box:
  """The box that an index selects from a tensor."""
  cuts = (*index, *[slice(None)] * (len(shape) - len(index)))
  return tuple(range(size)[cut] for size, cut in zip(shape, cuts, strict=True))


def to_index(box: Box) -> Index:
  """The index that selects a box."""
  return tuple(slice(axis.start, axis.stop) for axis in box)


def locate(inner: Box, outer: Box) -> Box:
  """A box relative to the first corner of one that contains it."""
  return tuple(
    range(a.start - b.start, a.stop - b.start)
    for a, b in zip(inner, outer, strict=True)
  )


def intersect(first: Box, second: Box) -> Box:
  """The box that two have in common, which may be empty."""
  return tuple(
    range(max(a.start, b.start), min(a.stop, b.stop))
    for a, b in zip(first, second, strict=True)
  )


def tile(box: Box, sides: Shape) -> Iterator[Box]:
  """Cuts a box into tiles with at most these sides, in row-major order."""
  cuts = [
    [axis[i : i + side] for i in range(0, len(axis), side)]
    for axis, side in zip(box, sides, strict=True)
  ]
  return itertools.product(*cuts)


def cut(box: Box, values_max: int) -> Iterator[Box]:
  """Cuts a box into blocks that follow each other in row-major order."""
  inner = (max(1, count_values(box[i + 1 :])) for i in range(len(box)))
  return tile(box, tuple(max(1, values_max // size) for size in inner))


def to_bounds(box: Box) -> Bounds:
  """The form in which a box is sent to another process."""
  return tuple((axis.start, axis.stop) for axis in box)


def from_bounds(bounds: Bounds) -> Box:
  """The box that another process has sent."""
  return tuple(range(start, stop) for start, stop in bounds)

"""How much a learner needs each value, by the sizes of its gradients.

Adam and its relatives take full steps on tiny gradients. In a plain mean,
learners that hardly need a value therefore outvote the one that does. So an
update may carry, for each piece of its fragment, the row and column sums of the
learner's squared gradients. Only their ratios matter.

The two longest axes of a piece form its matrices, and the others stack them. A
vector keeps its own squares. In a large piece with short rows, such as an
attention kernel, a row also spans further axes, which keeps the sums few.

A learner's weight for a value is its weight in the round times

  need = (a / the largest a of all learners) (b / the largest b) + 1 / 1024

Here a and b are the roots of the value's row and column sums. The syncer scales
a to a mean of 1 over the piece, and b over each matrix. That bounds what a
learner with the weight w can claim, whatever it sends:

- Large sizes gain nothing, and it claims one row only at the cost of others.
  Its mean share of a piece, with each value counted by how much the others need
  it, is at most w / (1 - w), apart from the floor's small effect.
- It can get most of a value that the others do not need, but at most 1025 w. A
  floor of 1 / 64 cost 3% of the loss on the hardest script with unlike data.
- Every merged value lies between those of the updates.

The sums cost 2 bytes for each row and column. With two bits for each parameter,
that adds 0.9% to the 12 B flagship's upload, but 89%, 45% and 11% for adapters
of width 4,096 and rank 8, 16 and 64. They are compared within each tensor. So a
whole tensor that only one learner trains gets extra weight only if the others'
gradients for it are zero.
"""

import functools
import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo import partition
from ddiloco.algo.coders import Array, Shape

DTYPE = jnp.bfloat16
FLOOR = 1 / 1024  # It is added to every need.
_TINY = 1e-300
_LARGE_VALUES = 1 << 20
_ROW_VALUES_MIN = 512  # in a large piece, as far as it has axes
_Index = tuple[slice, ...]


class Sizes(NamedTuple):
  """Sums of a piece's squared gradients. Both broadcast to the piece."""

  rows: Array
  columns: Array


@functools.cache
def _find_axes(shape: Shape) -> tuple[tuple[int, ...], tuple[int, ...]]:
  """Returns the axes that a row spans, and those that a column spans."""
  by_length = sorted(range(len(shape)), key=lambda axis: -shape[axis])
  column, row, others = by_length[:1], by_length[1:2], sorted(by_length[2:])
  if math.prod(shape) > _LARGE_VALUES:
    row = row or column  # A large vector has only its total.
    while others and math.prod(shape[x] for x in row) < _ROW_VALUES_MIN:
      row.append(others.pop())
  return tuple(row), tuple(column)


def measure(squares: Array) -> Sizes:
  """Returns the sizes of a piece, from its squared gradients. It is jittable.

  The squares may have any scale that is the same for the whole fragment.
  """
  sums = (
    jnp.sum(squares, axes, jnp.float32, keepdims=True)
    for axes in _find_axes(squares.shape)
  )
  return Sizes(*(x.astype(DTYPE) for x in sums))


@functools.cache
def make_spec(shape: Shape) -> Sizes:
  """Returns the shapes and the dtype of a piece's sizes."""
  shapes = (
    tuple(1 if axis in axes else n for axis, n in enumerate(shape))
    for axes in _find_axes(shape)
  )
  return Sizes._make(jax.ShapeDtypeStruct(x, DTYPE) for x in shapes)


def make_unknown(shape: Shape) -> Sizes:
  """Returns what is sent for a piece whose gradients' sizes are not known."""
  return Sizes(*(np.full(x.shape, -1, DTYPE) for x in make_spec(shape)))


def compute_needs(
  sizes: Sequence[Sequence[Sizes]], shapes: Sequence[Shape], counts: np.ndarray
) -> tuple[list[Sizes], np.ndarray]:
  """Compares the learners' sizes, which have not been checked.

  Zeros say that a value is not needed. If a whole fragment has only zeros, the
  learner's moments have just been cleared, and they say nothing.

  Args:
    sizes: Those of each learner's pieces, or () if it has sent none.
    shapes: The pieces of the fragment.
    counts: Whether to compare a learner's piece, as bool[learners, pieces].

  Returns:
    Factors from 0 to 1 for each piece, with the learners on a new first axis,
    and which of `counts` are usable. A need is the product of the row's and the
    column's factor, and is 0 without usable sizes.
  """
  specs = [x.shape for shape in shapes for x in make_spec(shape)]
  edges = np.cumsum([0, *map(math.prod, specs)])
  lengths = np.diff(edges[::2])  # of each piece's two arrays together
  sums = np.zeros((len(sizes), edges[-1]))
  with np.errstate(invalid="ignore"):  # A signaling NaN warns.
    for vector, pieces in zip(sums, sizes, strict=True):
      arrays = [x for piece in pieces for x in piece]
      if [x.shape for x in arrays] == specs:
        vector[:] = np.concatenate(arrays, axis=None)
  # NaN fails both comparisons.
  is_valid = ~_find_any(~((sums >= 0) & (sums < np.inf)), edges[::2])
  has_rows = _find_any(sums > 0, edges)[:, ::2] & is_valid
  usable = counts & is_valid & has_rows.any(axis=1, keepdims=True)
  sums[~usable.repeat(lengths, axis=1)] = 0
  roots = np.sqrt(sums, out=sums)

  def split(vectors: np.ndarray) -> list[Sizes]:
    cuts = zip(itertools.pairwise(edges.tolist()), specs, strict=True)
    views = [vectors[:, i:j].reshape(len(vectors), *x) for (i, j), x in cuts]
    return list(map(Sizes, views[::2], views[1::2], strict=True))

  for shape, piece in zip(shapes, split(roots), strict=True):
    spanned = range(len(shape)), _find_axes(shape)[0]
    for x, axes in zip(piece, spanned, strict=True):
      x /= np.maximum(x.sum(tuple(i + 1 for i in axes), keepdims=True), _TINY)
  roots /= np.maximum(roots.max(axis=0), _TINY)
  return split(roots.astype(np.float32)), usable


def _find_any(flags: np.ndarray, edges: np.ndarray) -> np.ndarray:
  """Returns whether each row has a flag between each two successive edges."""
  padded = np.concatenate([flags, np.zeros((len(flags), 1), bool)], axis=1)
  found = np.logical_or.reduceat(padded, edges[:-1], axis=1)
  return np.asarray(found & (edges[:-1] < edges[1:]))


def expand(needs: Sizes, shape: Shape, values: slice, out: np.ndarray) -> None:
  """Writes the needs for consecutive values of a piece, without the floor."""
  if out.size == math.prod(shape):
    np.multiply(*needs, out=out.reshape(shape))
    return
  for rows, columns, box in _list_boxes(shape, values.start, values.stop):
    own, out = out[: math.prod(box)], out[math.prod(box) :]
    np.multiply(needs.rows[rows], needs.columns[columns], out=own.reshape(box))


@functools.lru_cache(maxsize=4096)
def _list_boxes(
  shape: Shape, start: int, stop: int
) -> list[tuple[_Index, _Index, Shape]]:
  """Returns each box's indices in the two arrays of sizes, and its shape."""
  boxes = []
  for box in partition.cut_boxes(shape, slice(start, stop)):
    rows, columns = (
      tuple(slice(None) if i in axes else x for i, x in enumerate(box))
      for axes in _find_axes(shape)
    )
    boxes.append((rows, columns, tuple(x.stop - x.start for x in box)))
  return boxes

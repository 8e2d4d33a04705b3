"""The spectral outer step: equal singular values for each block of a matrix.

A block X = U S V^T becomes c U V^T, where c keeps its Frobenius norm. With the
long side first, that is c X G^(-1/2) for the Gram matrix G = X^T X. Blocks are
narrow, so G is small, and the cost is linear in the number of parameters.

The step is a fixed number of matrix products. The bits of a LAPACK
decomposition would depend on the library and on its number of threads. NumPy's
BLAS computes the products, because it reads a block's columns in place. XLA
would have to transpose them, and to compile a program for every shape.

The step leaves out embeddings, output heads and routers, which hold one vector
for each token or expert. The effect of leaving out heads and routers on the
loss has not been measured. The tensors that take the step are cut into blocks
as follows:

1. If a tensor stacks all layers (`sync.layer_pattern`, `sync.layer_axis`), each
   layer is a matrix of its own.
2. The other axes are split into rows and columns where the matrix is most
   nearly square. A query kernel of 3840 × 16 × 256 is a matrix of 3840 × 4096,
   and a convolution kernel of 3 × 3 × 16 × 32 is one of 144 × 32. An axis of
   experts counts like any other, so the experts of a layer share a matrix.
3. If fragments cut the tensor, each piece is split at the same axis as the
   whole tensor, and is treated by itself. So the result depends on the
   fragmentation.
4. The shorter side is cut into equal blocks of at most `outer.spectral_block`
   columns. Each block gets equal singular values and keeps its own norm. A
   piece of 15360 × 166 has blocks of 56, 55 and 55 columns.

Seven Newton-Schulz iterations in float32 approximate the inverse square root.
Singular values down to a floor become equal to within 0.2%. The floor is 1% of
the largest singular value if that one dominates, and at most 2.9% with 64
columns. Smaller ones grow by a factor of at most about 200 relative to the
largest, so rounding errors in a block of low rank stay small. A block of zeros
stays zero.

Slabs take the step in parallel, and each thread holds a copy of its slab.

On a CPU, the step's bits do not depend on the number of threads (`pytest
tests/algo/spectral_test.py` compares one with eight). A replay, and a standby
that recomputes the outer state, therefore need only what they need without this
step: the same processor type and libraries.

Vectors are recognized by their shape, or by a path that ends in `bias` or
`scale`. Heads and routers have `head`, `lm_head`, `logits_dense` or `router` in
their path.
"""

import functools
import math
import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ddiloco.algo import partition
from ddiloco.algo.coders import F32_TINY, Shape
from ddiloco.algo.fragments import Layout, Piece, TensorSpec
from ddiloco.config import Config, ConfigError

# Paths that are left alone as embeddings are. Output heads and routers have one
# vector for each token or expert. Biases and scales are vectors, even where
# they have an axis for attention heads.
_HEADS = r"(^|/)(head|lm_head|logits_dense)(/|$)"
_LEFT_ALONE = r"(^|/)router(/|$)", r"(^|/)(bias|scale)$"


class Matrices(NamedTuple):
  """A piece of a tensor, as one matrix for each of its layers."""

  shape: Shape  # of the piece
  layer_axis: int | None  # None: it is not a stack of layers
  rows: int
  columns: int
  block: int  # the largest width of a block

  @property
  def layers(self) -> int:
    """The number of matrices."""
    return 1 if self.layer_axis is None else self.shape[self.layer_axis]

  @property
  def blocks(self) -> list[tuple[int, int]]:
    """A matrix's blocks along its shorter side, as runs of (count, width).

    There are as few as possible, and their widths differ by one at most.
    """
    side = min(self.rows, self.columns)
    count = -(-side // self.block)
    width, wider = divmod(side, count)
    runs = (wider, width + 1), (count - wider, width)
    return [run for run in runs if run[0]]


def of_fragment(
  config: Config, layout: Layout, p: int
) -> tuple[Matrices | None, ...]:
  """The matrices of each piece of fragment p; None where it is left alone."""
  if not config.outer.spectral:
    return (None,) * len(layout.pieces(p))
  return tuple(
    _of_piece(config, layout.tensors[piece.tensor], piece)
    for piece in layout.pieces(p)
  )


def _of_piece(
  config: Config, tensor: TensorSpec, piece: Piece
) -> Matrices | None:
  patterns = [config.merge.embedding_pattern, *_LEFT_ALONE]
  # The adaptive step also equalizes output heads.
  if config.outer.name != "adaptive":
    patterns.append(_HEADS)
  if len(tensor.shape) < 2 or any(re.search(x, tensor.path) for x in patterns):
    return None
  layer_axis = _layer_axis(config, tensor)
  shape = piece.shape(tensor.shape)
  axes = [axis for axis in range(len(shape)) if axis != layer_axis]

  def sides(of: Shape, split: int) -> tuple[int, int]:
    sizes = [of[axis] for axis in axes]
    return math.prod(sizes[:split]), math.prod(sizes[split:])

  # The whole tensor decides, so that a cut does not change what a row is.
  split = max(range(len(axes)), key=lambda n: min(sides(tensor.shape, n)))
  rows, columns = sides(shape, split)
  if min(rows, columns) <= 1:
    return None
  return Matrices(shape, layer_axis, rows, columns, config.outer.spectral_block)


def _layer_axis(config: Config, tensor: TensorSpec) -> int | None:
  """The axis on which a tensor stacks all layers, if it does."""
  match = re.search(config.sync.layer_pattern, tensor.path)
  if match is None or match[1]:
    return None
  axis, rank = config.sync.layer_axis, len(tensor.shape)
  if not -rank <= axis < rank:
    if config.outer.name == "adaptive":  # A default must not refuse a model.
      return None
    raise ConfigError(
      f"sync.layer_axis = {axis}, but {tensor.path!r} has the shape "
      f"{tensor.shape}, and outer.spectral must find its layers. Correct the "
      "axis, or narrow sync.layer_pattern."
    )
  return axis % rank


# Singular values of at least this share of (sum of s^4)^(1/4) are made equal.
# That norm is 1 to width^(1/4) times the block's largest singular value.
_FLOOR = 0.01
_ITERATIONS = 7  # enough to bring the floor to within 0.2% of the others

# A slab has equally wide blocks of at most this many values, or one block.
_GROUP = 1 << 22
_BATCH = 1 << 17  # Small slabs of one shape are stacked up to so many values.

# OpenBLAS computes a product of up to this many multiplications in the calling
# thread. No product here is larger, so no bit depends on BLAS's threads.
_PRODUCT_MAX = 1 << 18
_GRAM_TILE, _RESULT_TILE = 128, 24  # rows of a block in one product
_BAND = 3 * _GRAM_TILE  # rows that stay in the cache between two products

# Outside this range of a Gram matrix's trace, squares may leave that of f32.
_TRACE_MIN, _TRACE_MAX = 1e-15, 1e15


def equalize(
  tensors: Sequence[np.ndarray],
  matrices: Sequence[Matrices | None],
  share: float = 1.0,
  run: partition.Map = partition.map_serially,
) -> None:
  """Moves merged tensors by this share of the way to their step, in place."""

  def equalize_batch(batch: list[tuple[int, Slab]]) -> None:
    views = [slab.view(tensors[i]) for i, slab in batch]
    _, _, rows, columns, _ = own = batch[0][1].matrices
    stack = np.stack(views) if len(views) > 1 else views[0]
    results = _equalize_stack(stack.reshape(-1, rows, columns), own, share)
    for view, result in zip(views, results, strict=True):
      view[...] = result.reshape(view.shape)

  run(equalize_batch, _list_batches(tuple(matrices)))


def _equalize_stack(
  stack: np.ndarray, matrices: Matrices, share: float
) -> np.ndarray:
  result = np.empty(stack.shape, np.float32)
  is_tall = matrices.rows >= matrices.columns
  tall = (stack, result) if is_tall else (stack.mT, result.mT)
  start = 0
  for count, width in matrices.blocks:
    run = slice(start, start + count * width)
    blocks, out = (
      x[..., run].reshape(len(x), -1, count, width).swapaxes(1, 2) for x in tall
    )
    with np.errstate(all="ignore"):
      _equalize_blocks(blocks, out, share)
    start = run.stop
  return result


class Slab(NamedTuple):
  """A part of a tensor that takes the step independently of the rest."""

  within: Shape  # the shape in which `where` addresses the tensor
  where: tuple[slice, ...]
  matrices: Matrices

  def view(self, tensor: np.ndarray) -> np.ndarray:
    """The slab's values, which need not be contiguous."""
    return tensor.reshape(self.within)[self.where]


@functools.lru_cache(maxsize=1024)
def _list_batches(
  matrices: tuple[Matrices | None, ...],
) -> list[list[tuple[int, Slab]]]:
  """Groups the slabs of a fragment, each with the index of its tensor."""
  alike: dict[Matrices, list[tuple[int, Slab]]] = {}
  for i, own in enumerate(matrices):
    for slab in cut_slabs(own) if own else ():
      alike.setdefault(slab.matrices, []).append((i, slab))
  batches = []
  for own, slabs in alike.items():
    count = max(_BATCH // (own.rows * own.columns), 1)
    batches += [slabs[i : i + count] for i in range(0, len(slabs), count)]
  return batches


def cut_slabs(matrices: Matrices) -> list[Slab]:
  """Cuts a tensor into layers, and contiguous layers into groups of blocks."""
  shape, axis, rows, columns, _ = matrices
  layers = [slice(i, i + 1) for i in range(matrices.layers)]
  everything = slice(None)
  if axis:
    one = matrices._replace(shape=(*shape[:axis], 1, *shape[axis + 1 :]))
    return [Slab(shape, (everything,) * axis + (x,), one) for x in layers]
  slabs, start, within = [], 0, (len(layers), rows, columns)
  for count, width in matrices.blocks:
    most = min(count, _GROUP // (max(rows, columns) * width))
    divisors = (n for n in range(1, most + 1) if count % n == 0)
    span = width * max(divisors, default=1)
    sides = (rows, span) if rows >= columns else (span, columns)
    group = Matrices((1, *sides), 0, *sides, width)
    for first in range(start, start + count * width, span):
      cut = slice(first, first + span)
      where = (everything, cut) if rows >= columns else (cut, everything)
      slabs += [Slab(within, (x, *where), group) for x in layers]
    start += count * width
  return slabs


def flops(matrices: Matrices) -> int:
  """The floating-point operations of the step's matrix products."""
  length = max(matrices.rows, matrices.columns)
  return matrices.layers * sum(
    count * (4 * length * width**2 + 6 * _ITERATIONS * width**3)
    for count, width in matrices.blocks
  )


# --- Blocks -----------------------------------------------------------------


@functools.cache
def list_coefficients() -> list[tuple[float, float]]:
  """The (a, b) of each Newton-Schulz iteration s <- a s - b s^3.

  Each maps [low, 1] into [new low, 1], with the largest possible new low.
  """
  low, pairs = _FLOOR, []
  for _ in range(_ITERATIONS):
    stretch = math.sqrt(3 / (1 + low + low**2))
    a, b = 1.5 * stretch, 0.5 * stretch**3
    pairs.append((a, b))
    low = a * low - b * low**3
  return pairs


def _equalize_blocks(blocks: np.ndarray, out: np.ndarray, share: float) -> None:
  """Writes the step of blocks, which are [layer, block, length, width]."""
  gram, scale = _compute_gram(blocks), None
  trace = _trace(gram)
  is_safe = (trace > _TRACE_MIN) & (trace < _TRACE_MAX)
  if not is_safe.all():
    largest = np.abs(blocks).max((-2, -1), keepdims=True)
    scale = np.where(is_safe, 1, np.clip(largest, F32_TINY, 1 / F32_TINY))
    blocks = blocks / scale
    gram = _compute_gram(blocks)
  rest = np.float32(1 - share) * np.eye(gram.shape[-1], dtype=np.float32)
  equalizer = (np.float32(share) * _compute_equalizer(gram) + rest)[:, None]
  parts = _cut_tiles(blocks, _RESULT_TILE), _cut_tiles(out, _RESULT_TILE)
  for tiles, target in zip(*parts, strict=True):
    _multiply(tiles, equalizer, target)
  if scale is not None:
    out *= scale


def _compute_gram(blocks: np.ndarray) -> np.ndarray:
  """The Gram matrix of each block. Symmetry saves a quarter of the products."""
  length, width = blocks.shape[-2:]
  half = width // 2
  gram = np.zeros((*blocks.shape[:2], width, width), np.float32)
  bands = (blocks[:, :, i : i + _BAND] for i in range(0, length, _BAND))
  for tiles in (x for band in bands for x in _cut_tiles(band, _GRAM_TILE)):
    gram[..., half:, :] += _multiply(tiles[..., half:].mT, tiles).sum(1)
    # With equal operands NumPy would call syrk, which is slow for small tiles.
    corner = _multiply(tiles[..., : half + 1].mT, tiles[..., :half]).sum(1)
    gram[..., :half, :half] += corner[..., :half, :]
  gram[..., :half, half:] = gram[..., half:, :half].mT
  return gram


def _compute_equalizer(gram: np.ndarray) -> np.ndarray:
  """W for G = X^T X, such that X W has equal singular values and X's norm.

  The iterations act on G instead of X, and W is the product of their factors.
  """
  identity = np.eye(gram.shape[-1], dtype=np.float32)
  norm = np.sqrt(np.square(gram).sum((-2, -1), keepdims=True))
  # The margin keeps rounding from lifting an eigenvalue above 1.
  gram = first = np.where(norm > 0, gram / (1.001 * norm), identity)
  product = None
  for a, b in list_coefficients():
    factor = -b * gram
    np.einsum("...ii->...i", factor)[...] += a
    gram = _multiply(factor, _multiply(gram, factor))
    product = factor if product is None else _multiply(product, factor)
  equalizer: np.ndarray = product * np.sqrt(_trace(first) / _trace(gram))
  return equalizer


def _trace(matrices: np.ndarray) -> np.ndarray:
  return np.expand_dims(np.linalg.trace(matrices), (-2, -1))


def _cut_tiles(blocks: np.ndarray, rows: int) -> list[np.ndarray]:
  """Views of the whole tiles and the rest: [layer, tile, block, row, width]."""
  layers, count, length, width = blocks.shape
  end = length - length % rows
  whole = blocks[:, :, :end].reshape(layers, count, end // rows, rows, width)
  parts = whole.swapaxes(1, 2), blocks[:, None, :, end:]
  return [part for part in parts if part.size]


def _multiply(
  left: np.ndarray, right: np.ndarray, out: np.ndarray | None = None
) -> np.ndarray:
  """Multiplies stacks of matrices, in halves if the products are large."""
  (rows, inner), columns = left.shape[-2:], right.shape[-1]
  if rows * inner * columns <= _PRODUCT_MAX:
    return np.asarray(np.matmul(left, right, out=out))
  if out is None:
    stack = np.broadcast_shapes(left.shape[:-2], right.shape[:-2])
    out = np.empty((*stack, rows, columns), np.float32)
  longest = max(rows, inner, columns)
  first, second = slice(longest // 2), slice(longest // 2, None)
  if longest == rows:
    for half in first, second:
      _multiply(left[..., half, :], right, out[..., half, :])
  elif longest == columns:
    for half in first, second:
      _multiply(left, right[..., half], out[..., half])
  else:
    _multiply(left[..., first], right[..., first, :], out)
    out += _multiply(left[..., second], right[..., second, :])
  return out

"""The spectral outer step: equal singular values for each block of a matrix.

A block X = U S V^T becomes c U V^T, where c keeps its Frobenius norm. With the
short side first, that is c G^(-1/2) X for the Gram matrix G = X X^T. Blocks are
narrow, so G is small, and the cost is linear in the number of parameters.

The step is a fixed number of matrix products. The bits of a LAPACK
decomposition would depend on the library and on its number of threads.
"""

import functools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo._kernels import partition
from ddiloco.algo._kernels.matrices import Matrices
from ddiloco.algo.coders import F32_TINY, Array, Shape

# Singular values of at least this share of (sum of s^4)^(1/4) are made equal.
# That norm is 1 to width^(1/4) times the block's largest singular value.
_FLOOR = 0.01
_ITERATIONS = 7  # enough to bring the floor to within 0.2% of the others

# Equally wide blocks are computed in groups of at most this many values, or one
# by one. XLA orders sums by the shape of a group, so stored runs replay only
# with these values of `_GROUP` and `_TILE`.
_GROUP = 1 << 22
_TILE = 512  # A block is transposed in tiles of at most this length, in cache.

# Accelerators would otherwise multiply with fewer bits than the floor needs.
_matmul = functools.partial(jnp.matmul, precision=jax.lax.Precision.HIGHEST)


def equalize(gradient: Array, matrices: Matrices | None) -> Array:
  """A merged tensor after the spectral step; unchanged if it has no matrix."""
  return gradient if matrices is None else _program(matrices)(gradient)


def compile_step(matrices: Matrices) -> jax.stages.Compiled:
  """Compiles `equalize` for such a tensor."""
  gradient = jax.ShapeDtypeStruct(matrices.shape, np.float32)
  return _program(matrices).lower(gradient).compile()


class Slab(NamedTuple):
  """A part of a tensor that takes the step independently of the rest."""

  within: Shape  # the shape in which `where` addresses the tensor
  where: tuple[slice, ...]
  matrices: Matrices

  def view(self, tensor: np.ndarray) -> np.ndarray:
    """The slab's values, which need not be contiguous."""
    return tensor.reshape(self.within)[self.where]


def cut_slabs(matrices: Matrices) -> list[Slab]:
  """Cuts a tensor into layers, and contiguous layers into groups of blocks."""
  shape, axis, rows, columns, _ = matrices
  layers = [slice(i, i + 1) for i in range(matrices.layers)]
  everything = slice(None)
  if axis:
    one = matrices.with_layers(1)
    return [Slab(shape, (everything,) * axis + (x,), one) for x in layers]
  slabs, start, within = [], 0, (len(layers), rows, columns)
  for count, width in matrices.blocks:
    span = width * _group_size(count, width, max(rows, columns))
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


def _coefficients() -> list[tuple[float, float]]:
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


def _equalizer(gram: jax.Array) -> jax.Array:
  """W for G = X X^T, such that W X has equal singular values and X's norm.

  The iterations act on G instead of X, and W is the product of their factors.
  """

  def iterate(
    carry: tuple[jax.Array, jax.Array], pair: jax.Array
  ) -> tuple[tuple[jax.Array, jax.Array], None]:
    gram, product = carry
    factor = pair[0] * identity - pair[1] * gram
    gram = _matmul(factor, _matmul(gram, factor))
    return (gram, _matmul(factor, product)), None

  identity = jnp.eye(len(gram), dtype=gram.dtype)
  norm = jnp.sqrt(jnp.sum(jnp.square(gram)))
  # The margin keeps rounding from lifting an eigenvalue above 1.
  first = jnp.where(norm > 0, gram / (1.001 * norm), identity)
  pairs = jnp.array(_coefficients(), gram.dtype)
  (last, product), _ = jax.lax.scan(iterate, (first, identity), pairs)
  return product * jnp.sqrt(jnp.trace(first) / jnp.trace(last))


def _equalized(tiles: jax.Array) -> jax.Array:
  """The step for blocks as [tile, block, width, length], scaled to about 1."""
  # Products must sum along the last axis of their left side. XLA's CPU code for
  # other products divides a sum among its threads, whose number would then
  # change the bits. The barriers keep the transposes out of the products.
  tiles = jax.lax.optimization_barrier(tiles)
  grams = _matmul(tiles, tiles.mT).sum(0)
  equalizers = jax.vmap(_equalizer)(grams)
  equalizers = jnp.broadcast_to(equalizers, (len(tiles), *grams.shape))
  return jax.lax.optimization_barrier(_matmul(equalizers, tiles))


# --- Tensors ----------------------------------------------------------------


@functools.cache
def _program(matrices: Matrices) -> jax.stages.Wrapped:
  """Jitted: the step for a piece of a tensor."""
  _, axis, rows, columns, _ = matrices

  def step(gradient: jax.Array) -> jax.Array:
    tensor = jnp.moveaxis(gradient, axis or 0, 0)
    stack = tensor.reshape(matrices.layers, rows, columns)
    peaks = jnp.max(jnp.abs(stack), axis=1 if rows >= columns else 2)
    start = 0
    for count, width in matrices.blocks:
      stack = _with_new_blocks(stack, peaks, start, count, width)
      start += count * width
    return jnp.moveaxis(stack.reshape(tensor.shape), 0, axis or 0)

  return jax.jit(step, compiler_options=partition.COMPILER_OPTIONS)


def _with_new_blocks(
  stack: jax.Array, peaks: jax.Array, start: int, count: int, width: int
) -> jax.Array:
  """Takes the step for a run of equally wide blocks, in every layer.

  Args:
    stack: The matrices, as [layer, row, column].
    peaks: Their largest magnitudes, as [layer, shorter side].
    start: Where the run starts on the shorter side.
    count: Its number of blocks.
    width: Their width.
  """
  layers, rows, columns = stack.shape
  tall, length = rows >= columns, max(rows, columns)
  together = _group_size(count, width, length)
  groups, span = count // together, together * width
  tile = _divisor(length, _TILE)
  if tile < width:  # The Gram matrices of tiles would be larger than the block.
    tile = length
  # From a group as it lies to [tile, shorter side, length], and back.
  if tall:
    sizes, parts, order = (1, length, span), (-1, tile, span), (0, 2, 1)
  else:
    sizes, parts, order = (1, span, length), (span, -1, tile), (1, 0, 2)

  def replace(index: jax.Array, stack: jax.Array) -> jax.Array:
    layer, offset = index // groups, start + index % groups * span
    corner = (layer, 0, offset) if tall else (layer, offset, 0)
    # Each block is scaled, so that its squares stay within the range of f32.
    largest = jax.lax.dynamic_slice(peaks, (layer, offset), (1, span))
    largest = largest.reshape(together, width).max(1).repeat(width)
    scale = jnp.clip(largest, F32_TINY, 1 / F32_TINY).reshape(1, span, 1)
    group = jax.lax.dynamic_slice(stack, corner, sizes)
    group = group.reshape(parts).transpose(order)
    tiles = (group * (1 / scale)).reshape(-1, together, width, tile)
    group = _equalized(tiles).reshape(group.shape) * scale
    group = group.transpose(order).reshape(sizes)
    return jax.lax.dynamic_update_slice(stack, group, corner)

  return jax.lax.fori_loop(0, layers * groups, replace, stack)


def _group_size(count: int, width: int, length: int) -> int:
  """The number of blocks in each group of a run."""
  return _divisor(count, _GROUP // (length * width))


def _divisor(number: int, limit: int) -> int:
  """The largest divisor of a number up to a limit; at least 1."""
  candidates = range(1, min(number, limit) + 1)
  return max((n for n in candidates if number % n == 0), default=1)

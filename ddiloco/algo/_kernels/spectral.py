"""The spectral outer step: equal singular values for each block of a matrix.

A block X = U S V^T becomes c U V^T, where c keeps its Frobenius norm. With the
short side first, that is c G^(-1/2) X for the Gram matrix G = X X^T. Blocks are
narrow, so G is small, and the cost is linear in the number of parameters.

The step is a fixed number of matrix products. The bits of a LAPACK
decomposition would depend on the library and on its number of threads.
"""

import functools
import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp

from ddiloco.algo._kernels import flat
from ddiloco.algo._kernels.flat import Scaled
from ddiloco.algo._kernels.matrices import Matrices
from ddiloco.algo.coders import F32_TINY

# Singular values of at least this share of (sum of s^4)^(1/4) are made equal.
# That norm is 1 to width^(1/4) times the block's largest singular value.
_FLOOR = 0.01
_ITERATIONS = 7  # enough to bring the floor to within 0.2% of the others

# Blocks are computed in groups of at most this many values, or one by one. That
# is enough work for many cores, and keeps temporary arrays small.
_GROUP = 1 << 22
_TILE = 512  # A block is transposed in tiles of at most this length, in cache.

# Accelerators would otherwise multiply with fewer bits than the floor needs.
_matmul = functools.partial(jnp.matmul, precision=jax.lax.Precision.HIGHEST)


def applied(
  merged: Sequence[Scaled],
  matrices: Sequence[Matrices | None],
  run: flat.Run = flat.call,
) -> list[Scaled]:
  """A fragment's merged gradient after the spectral step; consumes `merged`."""
  return [
    x if of is None else Scaled(run(_program(of), x.values, x.factors))
    for x, of in zip(merged, matrices, strict=True)
  ]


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
def _program(matrices: Matrices) -> Callable[..., jax.Array]:
  """Jitted: the step for a `Scaled` piece, in the place of its values."""
  shape, axis, rows, columns, _ = matrices
  size = math.prod(shape)

  def step(values: jax.Array, factors: Sequence[jax.Array]) -> jax.Array:
    tensor = values.reshape(-1)[:size].reshape(shape)
    tensor = jnp.moveaxis(tensor, axis or 0, 0)
    stack = tensor.reshape(matrices.layers, rows, columns)
    peaks = jnp.max(jnp.abs(stack), axis=1 if rows >= columns else 2)
    peaks = jnp.abs(math.prod(factors, start=peaks))
    start = 0
    for count, width in matrices.blocks:
      stack = _with_new_blocks(stack, factors, peaks, start, count, width)
      start += count * width
    tensor = jnp.moveaxis(stack.reshape(tensor.shape), 0, axis or 0)
    padded = jnp.pad(tensor.reshape(-1), (0, values.size - size))
    return padded.reshape(values.shape)

  return jax.jit(step, donate_argnums=0)


def _with_new_blocks(
  stack: jax.Array,
  factors: Sequence[jax.Array],
  peaks: jax.Array,
  start: int,
  count: int,
  width: int,
) -> jax.Array:
  """Takes the step for a run of equally wide blocks, in every layer.

  Args:
    stack: The matrices, as [layer, row, column].
    factors: What their values are multiplied by first.
    peaks: The largest magnitude of the products, as [layer, shorter side].
    start: Where the run starts on the shorter side.
    count: Its number of blocks.
    width: Their width.
  """
  layers, rows, columns = stack.shape
  tall, length = rows >= columns, max(rows, columns)
  together = _divisor(count, _GROUP // (length * width))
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
    group = math.prod(factors, start=group).reshape(parts).transpose(order)
    tiles = (group * (1 / scale)).reshape(-1, together, width, tile)
    group = _equalized(tiles).reshape(group.shape) * scale
    group = group.transpose(order).reshape(sizes)
    return jax.lax.dynamic_update_slice(stack, group, corner)

  return jax.lax.fori_loop(0, layers * groups, replace, stack)


def _divisor(number: int, limit: int) -> int:
  """The largest divisor of a number up to a limit; at least 1."""
  candidates = range(1, min(number, limit) + 1)
  return max((n for n in candidates if number % n == 0), default=1)

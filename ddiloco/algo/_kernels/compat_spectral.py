"""The spectral step with the rounding of runs up to format 11.

It is imported only to replay or recompute their rounds. Any change to it, or to
what it takes from `spectral`, can change its bits.
"""

import functools

import jax
import jax.numpy as jnp

from ddiloco.algo._kernels import partition, spectral
from ddiloco.algo._kernels.matrices import Matrices
from ddiloco.algo.coders import F32_TINY, Array

_TILE = 512  # A block is transposed in tiles of at most this length, in cache.

# Accelerators would otherwise multiply with fewer bits than the floor needs.
_matmul = functools.partial(jnp.matmul, precision=jax.lax.Precision.HIGHEST)


def equalize(gradient: Array, matrices: Matrices | None) -> Array:
  """A merged tensor after the spectral step; unchanged if it has no matrix."""
  return gradient if matrices is None else _program(matrices)(gradient)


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
  pairs = jnp.array(spectral.list_coefficients(), gram.dtype)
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
  together = spectral.count_grouped(count, width, length)
  groups, span = count // together, together * width
  tile = spectral.find_divisor(length, _TILE)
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

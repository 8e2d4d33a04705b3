"""Coders: how one tensor becomes its part of a payload (see `codecs`).

Most of them cut the tensor into blocks of consecutive values and send small
codes and a scale for each: a value is its code's level times the scale. Two
rules make the bits the same on every processor and for every sharding:

  * No product is ever added to anything unless it is exact. A compiler is free
    to fuse the two into one rounding, or not to. So scales are kept to 8 bits
    (bf16) or 17 (f32), which leaves room for any level in a product.
  * No sum depends on the order that a compiler chooses.
"""

import functools
import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from ddiloco.config import CodecConfig

Array = jax.Array | np.ndarray
Part = tuple[Array, ...]  # a tensor's, of a payload
Shape = tuple[int, ...]
Specs = tuple[jax.ShapeDtypeStruct, ...]

F32_MAX = np.float32(np.finfo(np.float32).max)
F32_TINY = np.float32(np.finfo(np.float32).tiny)  # Smallest normal value.
_BF16_MAX = np.float32(jnp.finfo(jnp.bfloat16).max)
_MANTISSA_BITS = {"bf16": 7, "f32": 16}  # Of a scale, without the implied one.
# A fit counts values in such parts of a unit. With `reach` * `top` below 64,
# its sums over the largest block, of 2^16 values, are exact in 32 bits.
_FIT_PARTS = 512
TWO_BIT_LEVELS = 0, 3, -5, -2  # of asym2, by their stored codes
_DTYPES = {"bf16": jnp.bfloat16, "f32": jnp.float32}


class Coder(NamedTuple):
  """A codec of one tensor; its arrays are that tensor's part of a payload.

  encode(x, key) rounds stochastically if there is a key. values(part, shape)
  are what it decodes to, as the codes lie and with what fills the last block:
  `decode` makes the tensor of them. lengths(part, shape) are values with the
  norm of that tensor, but fewer where that is quick. Unless it `needs_shape`,
  a coder gives the same bytes for a tensor and for its flattened form.
  """

  encode: Callable[[jax.Array, jax.Array | None], Part]
  values: Callable[[Part, Shape], jax.Array]
  spec: Callable[[Shape], Specs]
  lengths: Callable[[Part, Shape], jax.Array]
  needs_shape: bool = False

  def decode(self, part: Part, shape: Shape) -> jax.Array:
    """The tensor f32[shape] that a part stands for."""
    return joined(self.values(part, shape), shape)


def joined(values: jax.Array, shape: Shape) -> jax.Array:
  """The tensor of this shape, from its values in the order of the codes."""
  return values.reshape(-1)[: math.prod(shape)].reshape(shape)


# --- Whole values -----------------------------------------------------------


def _whole(
  dtype: type, convert: Callable[[jax.Array, jax.Array | None], jax.Array]
) -> Coder:
  """The coder that sends every value by itself, in this dtype."""

  def values(part: Part, shape: Shape) -> jax.Array:
    return part[0].astype(jnp.float32).reshape(shape)

  return Coder(
    encode=lambda x, key: (convert(x, key),),
    values=values,
    spec=lambda shape: (jax.ShapeDtypeStruct(shape, dtype),),
    lengths=values,
  )


def _to_bf16(x: jax.Array, key: jax.Array | None = None) -> jax.Array:
  """Rounds to nearest even, or up or down by chance; subnormals become 0."""
  # The largest finite values would round to infinity.
  finite = jnp.clip(x, -_BF16_MAX, _BF16_MAX)
  x = flushed(jnp.where(jnp.isfinite(x), finite, x))
  if key is not None:
    bits = jax.lax.bitcast_convert_type(x, jnp.uint32)
    noise = jax.random.bits(key, x.shape, jnp.uint16).astype(jnp.uint32)
    bits = (bits + noise) & np.uint32(0xFFFF0000)
    rounded = jax.lax.bitcast_convert_type(bits, jnp.float32)
    x = jnp.where(jnp.isfinite(x), rounded, x)
  # `reduce_precision` because XLA may skip the rounding of a conversion that
  # is converted back, and error feedback would then miss it.
  return jax.lax.reduce_precision(x, 8, 7).astype(jnp.bfloat16)


# --- Codes and scales -------------------------------------------------------


class _Grid(NamedTuple):
  """The levels that a block's values are rounded to, in units of its scale.

  Code 0 is a level >= 0, so that the zeros of an empty block have no sign.
  """

  bits: int  # of a code
  top: int  # the largest level
  to_codes: Callable[[jax.Array, jax.Array | None], jax.Array]
  to_levels: Callable[[jax.Array], jax.Array]
  # If not 0, the codes are chosen as if the block's largest magnitude were this
  # many units, and the scale is then fitted to them by least squares.
  reach: float = 0
  # The scale's sign makes the largest value negative, where the top level is.
  is_lopsided: bool = False
  # It has all integers of its bits during a warm-up, and no fitted scale then.
  # In place of a key, its coder takes whether the warm-up lasts.
  warms_up: bool = False


def _integers(bits: int) -> _Grid:
  """The integers of 8 or 4 bits, without the lowest: they are symmetric."""
  top = 2 ** (bits - 1) - 1

  def to_codes(y: jax.Array, u: jax.Array | None) -> jax.Array:
    if u is None:
      return jnp.clip(jnp.round(y), -top, top)
    low = jnp.floor(y)
    return jnp.clip(jnp.where(y > low + u, low + 1, low), -top, top)

  return _Grid(bits, top, to_codes, lambda codes: codes)


def _powers(bits: int) -> _Grid:
  """Sign and exponent, as of a float: 0 and the powers of two from 1 to 64."""
  signs = 1 << (bits - 1)
  top = 1 << (signs - 2)

  def magnitude(code: jax.Array) -> jax.Array:
    return jnp.where(code > 0, 1 << jnp.maximum(code - 1, 0), 0)

  def to_codes(y: jax.Array, u: jax.Array | None) -> jax.Array:
    size = jnp.abs(y)
    low = sum((size >= 1 << k).astype(jnp.int32) for k in range(signs - 1))
    level = magnitude(low).astype(jnp.float32)
    gap = jnp.maximum(level, 1.0)
    up = size > level + gap * (0.5 if u is None else u)
    code = jnp.minimum(low + up, signs - 1)
    return jnp.where((y < 0) & (code > 0), code + signs, code)

  def to_levels(codes: jax.Array) -> jax.Array:
    codes = codes.astype(jnp.int32)
    level = magnitude(codes & (signs - 1))
    return jnp.where((codes & signs) > 0, -level, level)

  return _Grid(bits, top, to_codes, to_levels)


def _odd_integers() -> _Grid:
  """-3, -1, 1 and 3: two bits have no level to spare for 0.

  On normal values the squared error is half that of -1, 0 and 1.
  """

  def to_codes(y: jax.Array, u: jax.Array | None) -> jax.Array:
    low = jnp.where(y >= -1, -1.0, -3.0)
    low = jnp.where(y >= 1, 1.0, low)
    up = y > low + 2 * (0.5 if u is None else u)
    return jnp.where(up, low + 2, low) // 2

  return _Grid(2, 3, to_codes, lambda codes: 2 * codes + 1, reach=5.25)


def _lopsided() -> _Grid:
  """`TWO_BIT_LEVELS`, in the codes of int4. They keep a zero at zero.

  On normal values the squared error is 5% above that of `_odd_integers`. On
  heavy tails and sparse rows it is far lower.
  """

  def to_codes(y: jax.Array, u: jax.Array | None) -> jax.Array:
    below = jnp.where(y < -3.5, -5.0, -2.0)
    return jnp.where(y < -1, below, jnp.where(y > 1.5, 3.0, 0.0))

  return _integers(4)._replace(
    top=5, to_codes=to_codes, reach=6.875, is_lopsided=True, warms_up=True
  )


def _signs() -> _Grid:
  """The levels 1 and -1; the mean magnitude is their best scale."""
  return _Grid(1, 1, lambda y, u: y < 0, lambda x: 1 + 2 * x, reach=32)


def _scaled(grid: _Grid, options: CodecConfig) -> Coder:
  """Packed codes and one scale a block.

  The part of a tensor is (codes [blocks, bytes of a block], scales [blocks]).
  With n codes to a byte, value i of a block stands in its lowest bits, value
  i + width/n in the next ones: all pieces stay contiguous for the vector
  units. The last block is padded with zeros.
  """
  bits, per_byte = grid.bits, 8 // grid.bits
  align = max(per_byte, 2)  # Tensors shorter than a block are a narrower one.
  mantissa = _MANTISSA_BITS[options.scale]

  def blocks_of(shape: Shape) -> tuple[int, int]:
    size = math.prod(shape)
    width = max(align, min(options.block_size, size + -size % align))
    return -(-size // width), width

  def encode(x: jax.Array, key: jax.Array | None) -> Part:
    size, (blocks, width) = x.size, blocks_of(x.shape)
    x = _in_blocks(x, blocks, width)
    last = size - (blocks - 1) * width
    codes, scale = _quantize(grid, x, key, mantissa, last)
    scale = scale.astype(_DTYPES[options.scale])
    return codes.reshape(blocks, width // per_byte), scale.reshape(blocks)

  def values(part: Part, shape: Shape) -> jax.Array:
    blocks, width = blocks_of(shape)
    where = _block_shape(shape, blocks, width)
    codes = _unpack(part[0].reshape(*where, width // per_byte), bits)
    scales = part[1].reshape(*where, 1, 1).astype(jnp.float32)
    return grid.to_levels(codes).astype(jnp.float32) * scales

  def lengths(part: Part, shape: Shape) -> jax.Array:
    (codes, scales), (blocks, width) = part, blocks_of(shape)
    squares = _squares(grid, codes, math.prod(shape) - (blocks - 1) * width)
    return jnp.abs(scales.astype(jnp.float32)) * jnp.sqrt(squares)

  def spec(shape: Shape) -> Specs:
    blocks, width = blocks_of(shape)
    dtype = jnp.int8 if bits == 8 else jnp.uint8
    return (
      jax.ShapeDtypeStruct((blocks, width // per_byte), dtype),
      jax.ShapeDtypeStruct((blocks,), _DTYPES[options.scale]),
    )

  return Coder(encode, values, spec, lengths)


def _quantize(
  grid: _Grid, x: jax.Array, key: jax.Array | None, mantissa: int, last: int
) -> tuple[jax.Array, jax.Array]:
  """Returns the packed codes of blocks, and their scales as f32[..., 1].

  The last block has `last` values. Stochastic rounding is right on average only
  if no value lies beyond the levels, so its scales are never fitted.
  """
  is_warmup, key = (key, None) if grid.warms_up else (None, key)
  first = _integers(grid.bits) if grid.warms_up else grid
  # Beyond these scales a level would be infinite.
  caps = [
    _truncated(F32_MAX / np.float32(g.top), mantissa) for g in (first, grid)
  ]

  def round_scale(scale: jax.Array) -> jax.Array:
    # To nearest, not up: with clipped codes the top value is off by no more
    # than half a step either way, and the steps are finer.
    rounded = jax.lax.reduce_precision(scale, 8, mantissa)
    return jnp.minimum(rounded, choose(*caps))

  def choose(wide: ArrayLike, narrow: ArrayLike) -> ArrayLike:
    # A branch would make the host wait for a GPU.
    return narrow if is_warmup is None else jnp.where(is_warmup, wide, narrow)

  largest, is_negative = _find_largest(x)
  sign = 1.0
  if grid.is_lopsided:
    sign = choose(1.0, jnp.where(is_negative, 1.0, -1.0))
  is_fitted = grid.reach > 0 and key is None
  reach = grid.reach if is_fitted else grid.top
  scale = largest * choose(np.float32(1 / first.top), np.float32(1 / reach))
  usable = (scale >= F32_TINY) & (largest <= F32_MAX)
  rounded = round_scale(scale)
  scale = choose(rounded, scale) if is_fitted else rounded
  # A subnormal value is 0 here whether or not the processor flushes it.
  normal = (jnp.abs(x) >= F32_TINY) & (jnp.abs(x) <= F32_MAX)
  # Nor may the reciprocal of a scale be subnormal.
  unit = jnp.where(scale > 1, np.float32(2**-8), 1.0)
  inverse = jnp.where(usable, sign / (scale * unit), 0.0)
  y = flushed((jnp.where(normal, x, 0.0) * unit) * inverse)
  codes = grid.to_codes(y, None if key is None else _uniform(key, x.shape))
  if grid.warms_up:
    codes = choose(first.to_codes(y, None), codes)
  codes = _pack(jnp.where(usable, codes, 0).astype(jnp.int32), grid.bits)
  if is_fitted:
    # Without the barrier, XLA's CPU compiler stores a code in 32 bits.
    codes = jax.lax.optimization_barrier(codes)
    scale = scale * choose(1.0, _fit(grid, y, codes, last)[..., None])
    usable &= scale >= F32_TINY
    scale = round_scale(scale)
  scale = jnp.where(usable, sign * scale, 0.0)
  scale = jnp.where(largest <= F32_MAX, scale, jnp.nan)
  return codes, scale


def _fit(grid: _Grid, y: jax.Array, packed: jax.Array, last: int) -> jax.Array:
  """Returns the factor on each block's levels that comes closest to y.

  The decoded block is then a projection of the block, so its error is never
  the larger of the two. The sums are of integers, so their order is free.
  """
  count, total = packed.shape[-1], 0
  for k in range(8 // grid.bits):
    level = grid.to_levels(_code(packed, grid.bits, k).astype(jnp.int32))
    parts = jnp.round(y[..., k * count : (k + 1) * count] * _FIT_PARTS)
    total += parts.astype(jnp.int32) * level
  products = jnp.sum(total, axis=-1).astype(jnp.float32)
  return products / (_FIT_PARTS * jnp.maximum(_squares(grid, packed, last), 1))


def _squares(grid: _Grid, packed: jax.Array, last: int) -> jax.Array:
  """The sum of the squared levels of each block; the last has `last` values.

  As f32[blocks]. The sum itself is exact in 32 bits, so its order is free.
  """
  blocks, count = len(packed), packed.shape[-1]
  total = 0
  for k in range(8 // grid.bits):
    level = grid.to_levels(_code(packed, grid.bits, k)).astype(jnp.int32)
    if last < count * 8 // grid.bits:  # what fills it is none of the tensor's
      row = jax.lax.broadcasted_iota(jnp.int32, packed.shape, 0)
      place = jax.lax.broadcasted_iota(jnp.int32, packed.shape, 1) + k * count
      level = jnp.where((row < blocks - 1) | (place < last), level, 0)
    total += level * level
  return jnp.sum(total, axis=-1).astype(jnp.float32)


def _block_shape(shape: Shape, blocks: int, width: int) -> Shape:
  """The shape of the array that holds a tensor's blocks, in their order.

  Where blocks do not reach from one row into the next, they stay in the rows:
  then a tensor split over chips is cut into blocks where it lies, and only
  codes travel.
  """
  if blocks > 1 and shape[-1] % width == 0:
    return (*shape[:-1], shape[-1] // width)
  return (blocks,)


def _in_blocks(x: jax.Array, blocks: int, width: int) -> jax.Array:
  """A tensor's blocks along the last axis, the last one padded with zeros."""
  where = _block_shape(x.shape, blocks, width)
  if len(where) == 1:
    x = jnp.pad(x.reshape(-1), (0, blocks * width - x.size))
  return x.reshape(*where, width)


def _pack(codes: jax.Array, bits: int) -> jax.Array:
  """i32[..., width] -> [..., width * bits / 8]; codes keep their low bits."""
  if bits == 8:
    return codes.astype(jnp.int8)
  piece = codes.shape[-1] * bits // 8
  packed = 0
  for k in range(8 // bits):
    code = codes[..., k * piece : (k + 1) * piece] & (2**bits - 1)
    packed = packed | (code << (k * bits))
  return packed.astype(jnp.uint8)


def _unpack(packed: jax.Array, bits: int) -> jax.Array:
  """The inverse of `_pack`, as [..., codes in a byte, bytes]; signed."""
  if bits == 8:
    return packed[..., None, :]
  # One shift for all codes of a byte: stacked, they would be copied. It has 32
  # bits, because x86 has no vector shift of bytes.
  shifts = np.arange(32 - bits, 23, -bits, dtype=np.int32)
  shifts = shifts.reshape((1,) * (packed.ndim - 1) + (-1, 1))
  return packed.astype(jnp.int32)[..., None, :] << shifts >> (32 - bits)


def _code(packed: jax.Array, bits: int, k: int) -> jax.Array:
  """The k-th code of every byte; signed."""
  return packed.astype(jnp.int8) << (8 - (k + 1) * bits) >> (8 - bits)


# --- The largest values -----------------------------------------------------


def topk(options: CodecConfig) -> Coder:
  """The largest values of each block, with their places.

  The part of a tensor is (places [blocks, k] ascending, values [blocks, k]);
  of equal magnitudes the one with the lowest place goes first.
  """

  def sizes(shape: Shape) -> tuple[int, int, int]:
    size = math.prod(shape)
    width = max(1, min(options.block_size, size))
    kept = max(1, round(options.topk_fraction * width))
    return -(-size // width), width, kept

  def encode(x: jax.Array, key: jax.Array | None) -> Part:
    blocks, width, kept = sizes(x.shape)
    x = flushed(jnp.pad(x.reshape(-1), (0, blocks * width - x.size)))
    x = x.reshape(blocks, width)
    size = jnp.abs(x)
    size = jnp.where(size <= F32_MAX, size, jnp.inf)
    # Of floats: of integers it takes a CPU 30 times as long. The lowest place
    # comes first among equals.
    _, place = jax.lax.top_k(size, kept)
    place = jnp.sort(place, axis=1)
    values = jnp.take_along_axis(x, place, axis=1)
    if options.scale == "bf16":
      values = _to_bf16(values)
    return place.astype(_place_dtype(width)), values

  def values(part: Part, shape: Shape) -> jax.Array:
    place, largest = part
    blocks, width, _ = sizes(shape)
    row = jnp.arange(blocks)[:, None]
    x = jnp.zeros((blocks, width), jnp.float32)
    return x.at[row, place].set(largest.astype(jnp.float32), mode="drop")

  def spec(shape: Shape) -> Specs:
    blocks, width, kept = sizes(shape)
    return (
      jax.ShapeDtypeStruct((blocks, kept), _place_dtype(width)),
      jax.ShapeDtypeStruct((blocks, kept), _DTYPES[options.scale]),
    )

  return Coder(encode, values, spec, values)


def _place_dtype(width: int) -> np.dtype:
  return np.min_scalar_type(width - 1)


# --- Parts ------------------------------------------------------------------


def _find_largest(x: jax.Array) -> tuple[jax.Array, jax.Array]:
  """Each block's largest magnitude, [..., 1], and whether it is negative.

  A NaN counts as an infinity, which survives any maximum, also one between
  devices. Rows are halved first because XLA would write all magnitudes to
  memory to reduce long rows on a CPU. Magnitudes are ordered as their bits are,
  so one pass compares those as integers, with the sign as the lowest bit.
  """
  bits = jax.lax.bitcast_convert_type(x, jnp.uint32)
  bits = (bits << 1) | (bits >> 31)
  while bits.shape[-1] > 16 and bits.shape[-1] % 2 == 0:
    half = bits.shape[-1] // 2
    bits = jnp.maximum(bits[..., :half], bits[..., half:])
  bits = jnp.max(bits, axis=-1, keepdims=True)
  largest = jnp.minimum(bits >> 1, np.float32(np.inf).view(np.uint32))
  return jax.lax.bitcast_convert_type(largest, jnp.float32), bits & 1 > 0


def flushed(x: jax.Array) -> jax.Array:
  """Subnormals as 0, as some processors read them."""
  return jnp.where(jnp.abs(x) < F32_TINY, 0.0, x)


def _uniform(key: jax.Array, shape: Shape) -> jax.Array:
  """Uniform noise strictly between 0 and 1: odd multiples of 2^-24."""
  bits = jax.random.bits(key, shape, jnp.uint32) >> 9
  return (bits.astype(jnp.float32) + 0.5) * np.float32(2**-23)


def _truncated(x: np.float32, mantissa_bits: int) -> np.float32:
  """x, rounded towards 0 to this many bits after the first."""
  mask = np.uint32(0xFFFFFFFF << (23 - mantissa_bits) & 0xFFFFFFFF)
  return (np.float32(x).view(np.uint32) & mask).view(np.float32)


CODERS: Mapping[str, Callable[[CodecConfig], Coder]] = {
  "f32": lambda options: _whole(jnp.float32, lambda x, key: x),
  "bf16": lambda options: _whole(jnp.bfloat16, _to_bf16),
  "int8": functools.partial(_scaled, _integers(8)),
  "int4": functools.partial(_scaled, _integers(4)),
  "e3m0": functools.partial(_scaled, _powers(4)),
  "int2": functools.partial(_scaled, _odd_integers()),
  "asym2": functools.partial(_scaled, _lopsided()),
  "sign1": functools.partial(_scaled, _signs()),
  "topk": topk,
}

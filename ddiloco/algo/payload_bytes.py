"""Turns a payload into the bytes that are stored, and back.

For most codecs, those are the payload's arrays one after the other.

The arrays of `asym2` are those of `int4`, so one set of programs decodes its
warm-up and the rest of the run. If every code is one of four levels, and that
saves bytes, it stores a shorter form:

  1. The byte 0x88. No other payload begins with it, as int4 has no level -8.
  2. All codes, with two bits each. The first of a byte is in its lowest bits.
  3. All scales.

The writer chooses by the codes, so nothing is lost, and a reader needs to know
neither the round nor the length of the warm-up.
"""

import functools
from collections.abc import Sequence

import numpy as np

from ddiloco.algo import codecs
from ddiloco.algo.codecs import Codec, Payload, Shapes
from ddiloco.algo.coders import TWO_BIT_LEVELS
from ddiloco.config.codecs import TWO_BITS

type Buffer = bytes | memoryview

_MARK = b"\x88"
_OTHER_LEVELS = 256
_SLAB = 1 << 16  # NumPy copies indices to 64 bits, and these fit a cache.


@functools.cache
def _make_tables() -> tuple[np.ndarray, np.ndarray]:
  """Returns the four codes of each stored byte, and the inverse of that."""
  places = np.arange(4)
  nibbles = np.array(TWO_BIT_LEVELS)[np.arange(256)[:, None] >> 2 * places & 3]
  widened = ((nibbles & 15) << 4 * places).sum(axis=1).astype(np.uint16)
  narrowed = np.full(1 << 16, _OTHER_LEVELS, np.uint16)
  narrowed[widened] = np.arange(256)
  return widened, narrowed


def _look_up(table: np.ndarray, indices: np.ndarray) -> np.ndarray:
  found = np.empty(indices.size, table.dtype)
  for start in range(0, indices.size, _SLAB):
    slab = slice(start, start + _SLAB)
    table.take(indices[slab], out=found[slab], mode="wrap")
  return found


@functools.lru_cache(maxsize=1024)
def count_most(codec: Codec, shapes: Shapes) -> int:
  """Returns the largest size of a payload."""
  return codecs.num_bytes(codec.payload_spec(shapes))


@functools.lru_cache(maxsize=1024)
def count_usual(codec: Codec, shapes: Shapes) -> int:
  """Returns the size of a payload after the codec's warm-up."""
  saved = _count_saved(codec, codec.payload_spec(shapes))
  return count_most(codec, shapes) - saved


def _count_saved(codec: Codec, parts: Sequence[Sequence[object]]) -> int:
  """Returns the bytes that the shorter form saves; 0 if there is none."""
  if codec.name != TWO_BITS:
    return 0
  return max(codecs.num_bytes([x for x, _ in parts]) // 2 - len(_MARK), 0)


def measure(codec: Codec, shapes: Shapes, data: Buffer) -> int:
  """Returns the size of the payload that these bytes begin with."""
  count = count_usual if data[:1] == _MARK else count_most
  return count(codec, shapes)


def arrange(codec: Codec, payload: Payload) -> object:
  """Returns the arrays whose `codecs.to_bytes` are stored for a payload."""
  if not _count_saved(codec, payload):
    return payload
  codes = codecs.to_bytes([x for x, _ in payload])
  pairs = np.frombuffer(codes + bytes(len(codes) % 2), np.uint16)
  narrowed = _look_up(_make_tables()[1], pairs)
  if narrowed.max() == _OTHER_LEVELS:
    return payload
  scales = [x for _, x in payload]
  return np.frombuffer(_MARK, np.uint8), narrowed.astype(np.uint8), scales


def unpack(codec: Codec, shapes: Shapes, data: Buffer) -> Payload:
  """Returns a stored payload; raises `ValueError` for any other length."""
  specs = codec.payload_spec(shapes)
  if measure(codec, shapes, data) == count_most(codec, shapes):
    return tuple(codecs.unpack(specs, data))
  code_specs, scale_specs = zip(*specs, strict=True)
  size, rest = codecs.num_bytes(code_specs), memoryview(data)[len(_MARK) :]
  stored = np.frombuffer(rest, np.uint8, count=-(-size // 2))
  scales = codecs.unpack(scale_specs, rest[stored.size :])
  widened = _look_up(_make_tables()[0], stored).view(np.uint8)
  codes = codecs.unpack(code_specs, widened[:size].data)
  return tuple(zip(codes, scales, strict=True))

"""The index of a token stream, by which any range of it can be read alone.

NAME.bin holds the tokens. NAME.index has an entry of 264 bytes for each block
of 1,024 tokens:

  4 bytes    the CRC-32 of the rest of the entry
  4 bytes    the CRC-32 of the block's tokens
  128 bytes  a bit for each token: it is the first of a document
  128 bytes  a bit for each token: it is trained on

A sequence therefore takes two small reads, at offsets that follow from its
number. Both checksums start from the block's number and the stream's digest, so
blocks of another place or another corpus do not pass.
"""

import bisect
import itertools
import pathlib
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ddiloco.lm._tokens.token_files import Files, damaged

BLOCK_TOKENS = 1024
_CRC, _CHECKSUMS = struct.Struct("<I"), struct.Struct("<II")
ENTRY_BYTES = _CHECKSUMS.size + 2 * BLOCK_TOKENS // 8
_CHUNK_TOKENS = 256 * BLOCK_TOKENS  # that are indexed at once


def _seed(digest: str, block: int) -> int:
  return (int(digest[:8], 16) + block) & 0xFFFFFFFF


def rows_of(path: pathlib.Path, columns: int) -> np.ndarray:
  """Maps a table of 64-bit integers, without an incomplete last row."""
  rows = path.stat().st_size // (8 * columns)
  if not rows:
    return np.zeros((0, columns), np.int64)
  return np.asarray(np.memmap(path, np.int64, "r", shape=(rows, columns)))


def position(column: np.ndarray, value: int) -> int:
  """How many entries of a sorted column are below a value."""
  # NumPy's search would copy the whole column first.
  return bisect.bisect_left(range(len(column)), value, key=column.__getitem__)


def write_index(
  tokens: pathlib.Path,
  dtype: np.dtype,
  digest: str,
  starts: np.ndarray,
  untrained: np.ndarray,
) -> int:
  """Writes the index beside a stream, and returns its largest token ID.

  Args:
    tokens: the stream's file.
    dtype: the type of its tokens.
    digest: the digest of that file, in hexadecimal.
    starts: [D], where its documents start, ascending.
    untrained: [S, 2], the start and stop of each range that is not trained on.
  """
  largest = 0
  with (
    open(tokens, "rb") as source,
    open(tokens.with_suffix(".index"), "wb") as index,
  ):
    for first in itertools.count(0, _CHUNK_TOKENS):
      chunk = np.frombuffer(source.read(_CHUNK_TOKENS * dtype.itemsize), dtype)
      if not len(chunk):
        break
      largest = max(largest, int(chunk.max()))
      bitmaps = _bitmaps(first, starts, untrained)
      for i, start in enumerate(range(0, len(chunk), BLOCK_TOKENS)):
        seed = _seed(digest, first // BLOCK_TOKENS + i)
        block, bits = chunk[start : start + BLOCK_TOKENS], bitmaps[i].tobytes()
        rest = _CRC.pack(zlib.crc32(block.tobytes(), seed)) + bits
        index.write(_CRC.pack(zlib.crc32(rest, seed)) + rest)
  return largest


def _bitmaps(
  first: int, starts: np.ndarray, untrained: np.ndarray
) -> np.ndarray:
  """[blocks, 2, 128] uint8: the bitmaps of the chunk that begins at `first`."""
  stop = first + _CHUNK_TOKENS
  marks = np.zeros((2, _CHUNK_TOKENS), bool)
  inside = starts[position(starts, first) : position(starts, stop)]
  marks[0, inside - first] = True
  begins, ends = untrained.T
  ranges = untrained[position(ends, first + 1) : position(begins, stop)]
  edges = np.zeros(_CHUNK_TOKENS + 1, np.int32)
  for column, step in zip(ranges.T, (1, -1), strict=True):
    np.add.at(edges, np.clip(column - first, 0, _CHUNK_TOKENS), step)
  marks[1] = edges.cumsum()[:-1] == 0
  return np.packbits(marks.reshape(2, -1, BLOCK_TOKENS), axis=2).swapaxes(0, 1)


class Section(NamedTuple):
  """One folder's share of a stream."""

  name: str  # of its files, without a suffix
  tokens: int
  digest: str
  piece_bytes: int


class Range(NamedTuple):
  """Consecutive tokens of a stream."""

  tokens: np.ndarray  # [N]; empty if they were not asked for
  # [2, N] bool: which start a document, and which are trained on; or empty.
  marks: np.ndarray


class BlockStream:
  """The tokens of all sections in a row. Slices are read and checked on demand.

  Reads raise `ConfigError` where a file is not what was written.
  """

  def __init__(
    self, files: Files, sections: Sequence[Section], dtype: np.dtype
  ):
    """Reads nothing yet."""
    self._files, self._sections, self.dtype = files, sections, dtype
    self._starts = [0, *itertools.accumulate(x.tokens for x in sections)]
    self.is_slow = files.is_slow

  def __len__(self) -> int:
    """The number of tokens."""
    return self._starts[-1]

  def __getitem__(self, part: slice) -> np.ndarray:
    """The tokens of a slice."""
    wanted = range(*part.indices(len(self)))
    if not wanted:
      return np.zeros(0, self.dtype)
    start, last = sorted((wanted[0], wanted[-1]))
    return self.read(start, last + 1)().tokens[:: wanted.step]

  def read(
    self, start: int, stop: int, *, tokens: bool = True, marks: bool = False
  ) -> Callable[[], Range]:
    """Starts to read a range that is not empty; the result waits for it."""
    pending = [
      self._read(section, first, last, tokens, marks)
      for section, first, last in self._cut(start, stop)
    ]
    if len(pending) == 1:
      return pending[0]

    def joined() -> Range:
      columns = zip(*(wait() for wait in pending), strict=True)
      return Range(*(np.concatenate(x, axis=-1) for x in columns))

    return joined

  def _cut(self, start: int, stop: int) -> Iterator[tuple[Section, int, int]]:
    """A range of the stream as ranges of sections."""
    if not 0 <= start < stop <= len(self):
      raise ValueError(f"tokens {start} to {stop} of {len(self)} do not exist")
    while start < stop:
      i = bisect.bisect_right(self._starts, start) - 1
      first, end = self._starts[i], min(stop, self._starts[i + 1])
      yield self._sections[i], start - first, end - first
      start = end

  def _read(
    self, section: Section, start: int, stop: int, tokens: bool, marks: bool
  ) -> Callable[[], Range]:
    blocks = range(start // BLOCK_TOKENS, -(-stop // BLOCK_TOKENS))
    first, size = blocks.start * BLOCK_TOKENS, self.dtype.itemsize
    end = min(blocks.stop * BLOCK_TOKENS, section.tokens) if tokens else first
    read, pieces = self._files.read, section.piece_bytes
    entries = blocks.start * ENTRY_BYTES, blocks.stop * ENTRY_BYTES
    wait_index = read(f"{section.name}.index", *entries, pieces)
    wait_data = read(f"{section.name}.bin", first * size, end * size, pieces)
    wanted = slice(start - first, stop - first)

    def result() -> Range:
      index, data = wait_index(), wait_data()
      self._check(section, blocks, index, data if tokens else None)
      bits = np.zeros((2, 0), bool)
      if marks:
        table = np.frombuffer(index, np.uint8).reshape(-1, ENTRY_BYTES)
        bitmaps = table[:, _CHECKSUMS.size :].reshape(len(table), 2, -1)
        unpacked = np.unpackbits(bitmaps.swapaxes(0, 1), axis=2)
        bits = unpacked.reshape(2, -1)[:, wanted].astype(bool)
      return Range(np.frombuffer(data, self.dtype)[wanted], bits)

    return result

  def _check(
    self, section: Section, blocks: range, index: bytes, data: bytes | None
  ) -> None:
    where, block_bytes = self._files.where, BLOCK_TOKENS * self.dtype.itemsize
    if len(index) != len(blocks) * ENTRY_BYTES:
      raise damaged(where, f"{section.name}.index", "it is missing or short")
    for i, block in enumerate(blocks):
      entry = index[i * ENTRY_BYTES : (i + 1) * ENTRY_BYTES]
      of_rest, of_tokens = _CHECKSUMS.unpack_from(entry)
      seed = _seed(section.digest, block)
      if zlib.crc32(entry[_CRC.size :], seed) != of_rest:
        what = f"its bytes from {block * ENTRY_BYTES} on were altered"
        raise damaged(where, f"{section.name}.index", what)
      if data is None:
        continue
      piece = data[i * block_bytes : (i + 1) * block_bytes]
      if zlib.crc32(piece, seed) != of_tokens:
        what = (
          f"its bytes from {block * block_bytes} on are missing, or do not "
          f"match {section.name}.index"
        )
        raise damaged(where, f"{section.name}.bin", what)

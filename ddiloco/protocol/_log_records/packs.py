"""Packs: many segments of an event log in one compressed object.

An incarnation's packs are numbered from 0 without gaps, and each begins with
the segment after the last one of the pack before. A pack is a record (`Head`)
followed by the zlib stream of its segments, byte for byte as they were written.
`engine._run.compaction` writes them.
"""

import itertools
import zlib
from collections.abc import Generator, Sequence
from typing import Annotated

import msgspec

from ddiloco.protocol import keys, tape, wire
from ddiloco.protocol._log_records.totals import Count, Totals
from ddiloco.types import Refusal

SEGMENTS = 256  # of a full pack
FULL_BYTES = 16 * 1024 * 1024  # a pack is also full with so many, uncompressed
_BYTES_MAX = FULL_BYTES + wire.MAX_RECORD_BYTES
_PACKS = f"{keys.TAPES}packs/"
_PACK, _CLOSED = "tape-pack", "tape-closed"
_GAP_PROBES = 11  # at distances 1, 2, 4, ... 1024


class Head(wire.Frozen, frozen=True):
  """What a pack holds, and the totals of the event log up to its end."""

  actor: str
  incarnation: int
  number: Count
  first: Count  # segment
  sizes: Annotated[tuple[Count, ...], msgspec.Meta(min_length=1)]
  checksum: str  # of the compressed bytes
  totals: Totals

  def __post_init__(self) -> None:
    if sum(self.sizes) > _BYTES_MAX:
      raise ValueError(f"it announces more than {_BYTES_MAX} bytes")
    if (self.totals.ledger is None) != (self.actor == tape.SYNCER):
      raise ValueError("its totals are those of another role")

  @property
  def end(self) -> int:
    """The number of the segment after its last one."""
    return self.first + len(self.sizes)


class _Closed(wire.Frozen, frozen=True):
  """A later incarnation has finished compacting this log, and all before it."""

  packs: Count


def key(actor: str, incarnation: int, number: int) -> str:
  """Where a pack is stored."""
  return f"{_PACKS}{actor}.{incarnation}/{number:09d}"


def closed_key(actor: str, incarnation: int) -> str:
  """Where a later incarnation notes that it has compacted this log."""
  return f"{_PACKS}{actor}.{incarnation}/closed"


def encode(
  actor: str,
  incarnation: int,
  number: int,
  first: int,
  segments: Sequence[bytes],
  totals: Totals,
) -> bytes:
  """The bytes of a pack."""
  body, sizes = zlib.compress(b"".join(segments)), tuple(map(len, segments))
  checksum = wire.checksum(body)
  head = Head(actor, incarnation, number, first, sizes, checksum, totals)
  return wire.frame(_PACK, head) + body


def decode_head(data: bytes, actor: str, incarnation: int, number: int) -> Head:
  """The head of that pack, whose bytes are verified; else `WireError`."""
  record, body = wire.split(data)
  head: Head = wire.unframe(_PACK, record, Head)
  if wire.checksum(body) != head.checksum:
    raise wire.WireError(Refusal.CHECKSUM, f"{_PACK}: checksum differs")
  stated = head.actor, head.incarnation, head.number
  if stated != (actor, incarnation, number):
    raise wire.WireError(Refusal.MALFORMED, f"it is {key(*stated):.200}")
  return head


def decode_segments(data: bytes, head: Head) -> list[bytes]:
  """The bytes of each segment of a pack; `WireError` if they are damaged."""
  size, stream = sum(head.sizes), zlib.decompressobj()
  try:
    joined = stream.decompress(wire.split(data)[1], size + 1)
  except zlib.error as error:
    raise wire.WireError(Refusal.MALFORMED, f"{_PACK}: {error}") from error
  if len(joined) != size or not stream.eof:
    raise wire.WireError(Refusal.SIZE, f"{_PACK}: not {size} bytes long")
  ends = itertools.accumulate(head.sizes, initial=0)
  return [joined[begin:end] for begin, end in itertools.pairwise(ends)]


def encode_closed(packs: int) -> bytes:
  """The note that an event log is compacted, into so many packs."""
  return wire.frame(_CLOSED, _Closed(packs))


def decode_closed(data: bytes) -> int:
  """The number of packs in such a note; `WireError` if it is none."""
  return wire.unframe(_CLOSED, data, _Closed).packs


def find_end(start: int) -> Generator[Sequence[int], Sequence[bool], int]:
  """Finds the end of objects that are numbered from `start`, by point reads.

  Yields numbers, and is told which of them exist. Returns the number after the
  last object; `start` if there is none. It looks behind the first missing
  number, so that a lost object is not taken for the end.
  """
  known = start - 1  # exists, or lies before the start
  while True:
    distance = 1
    while (yield [known + distance])[0]:
      known, distance = known + distance, 2 * distance
    missing = known + distance
    while missing - known > 1:
      middle = (known + missing) // 2
      if (yield [middle])[0]:
        known = middle
      else:
        missing = middle
    behind = [missing + 2**i for i in range(_GAP_PROBES)]
    found = list(itertools.compress(behind, (yield behind)))
    if not found:
      return missing
    known = found[-1]

"""Writes and reads a learner's state as a sequence of values, a few at a time.

The store cuts each value for its transfer, but needs the whole value in memory.
A state of 140 GB does not fit, so it is stored as numbered parts, which a
record names by their checksums. No other object is divided by the engine.
"""

import io
import itertools
from collections.abc import Callable, Iterator, Sequence

from ddiloco.engine._interfaces import store
from ddiloco.engine.ports import Job
from ddiloco.protocol import wire
from ddiloco.protocol.messages import PartRef, StepRef

STATE_PART_BYTES = 64 << 20
_IN_FLIGHT_MAX = 4
_PARTS_FOR_EACH_IN_FLIGHT = 16  # Only a small share of a state is in memory.

Name = Callable[[int], str]  # the key of a part by its number


def verify(data: bytes | None, ref: PartRef | StepRef, what: str) -> bytes:
  """Returns the bytes that a record names; `ValueError` for any others."""
  if data is None:
    raise ValueError(f"the {what} are gone")
  if isinstance(data, wire.Unauthentic):
    raise ValueError(f"the {what} are refused: {data.why}")
  digest = wire.checksum_like(data, ref.checksum)
  if (len(data), digest) != (ref.bytes, ref.checksum):
    raise ValueError(
      f"the {what} are damaged: {len(data)} bytes with checksum {digest[:12]}, "
      f"where the record names {ref.bytes} bytes with {ref.checksum[:12]}"
    )
  return data


def describe(number: int) -> str:
  """What messages call the content of a part."""
  return f"bytes of part {number} of its state"


def sizes(num_bytes: int, part_bytes: int) -> list[int]:
  """The size of each part of so many bytes."""
  count, rest = divmod(num_bytes, part_bytes)
  return [part_bytes] * count + [rest] * (rest > 0)


def check_sizes(
  refs: Sequence[PartRef], num_bytes: int, part_bytes: int
) -> None:
  """Raises `ValueError` unless these are the parts of so many bytes."""
  found = [ref.bytes for ref in refs]
  if found != sizes(num_bytes, part_bytes):
    raise ValueError(f"its parts have {sum(found)} bytes, not {num_bytes}")


def batches(num_bytes: int, part_bytes: int) -> list[range]:
  """The numbers of the parts, grouped as they travel together."""
  return _group(len(sizes(num_bytes, part_bytes)))


def _group(count: int) -> list[range]:
  step = min(max(count // _PARTS_FOR_EACH_IN_FLIGHT, 1), _IN_FLIGHT_MAX)
  return [range(n, min(n + step, count)) for n in range(0, count, step)]


def cut(data: Iterator[memoryview] | bytes, part_bytes: int) -> Iterator[bytes]:
  """The parts of a stream or a value, each made when it is asked for."""
  if isinstance(data, bytes):
    for start in range(0, len(data), part_bytes):
      yield data[start : start + part_bytes]
    return
  part = io.BytesIO()  # `getvalue` makes no copy
  for chunk in data:
    while chunk:
      room = part_bytes - part.tell()
      part.write(chunk[:room])
      chunk = chunk[room:]
      if part.tell() == part_bytes:
        yield part.getvalue()
        part = io.BytesIO()
  if part.tell():
    yield part.getvalue()


def write_batch(
  name: Name, numbers: range, parts: Iterator[bytes], *, durable: bool = False
) -> Job[list[PartRef]]:
  """Writes the next parts under these numbers; returns their records."""
  batch = list(itertools.islice(parts, len(numbers)))
  values = dict(zip(map(name, numbers), batch, strict=True))
  yield from store.put_all(values, durable=durable)
  return [PartRef(len(part), wire.checksum(part)) for part in batch]


def write(
  name: Name,
  data: Iterator[memoryview] | bytes,
  num_bytes: int,
  part_bytes: int,
  *,
  durable: bool = True,
) -> Job[tuple[PartRef, ...]]:
  """Writes all parts of so many bytes; returns their records."""
  parts = cut(data, part_bytes)
  refs: list[PartRef] = []
  for numbers in batches(num_bytes, part_bytes):
    refs += yield from write_batch(name, numbers, parts, durable=durable)
  return tuple(refs)


def read(
  name: Name, refs: Sequence[PartRef], take: Callable[[bytes], None]
) -> Job[None]:
  """Passes on all parts in order; `ValueError` if one is gone or damaged."""
  for numbers in _group(len(refs)):
    yield from _read_batch(name, numbers, refs, take)


def _read_batch(
  name: Name,
  numbers: range,
  refs: Sequence[PartRef],
  take: Callable[[bytes], None],
) -> Job[None]:
  items = yield from store.get_all(map(name, numbers))
  for number, item in zip(numbers, items, strict=True):
    take(verify(item.value if item else None, refs[number], describe(number)))

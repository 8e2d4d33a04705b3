"""Writes and reads a learner's arrays as stored parts, a few at a time.

The parts are the bytes of the concatenated arrays, cut as `records.cut` cuts
them. Only a small share of them is in memory at any time.
"""

import functools
import io
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

from ddiloco.engine import records
from ddiloco.engine._streaming.streams import Collector, Receiver
from ddiloco.engine.ports import Call, Job, Together
from ddiloco.protocol.messages import PartRef
from ddiloco.protocol.snapshots import LearnerSnapshot

_IN_FLIGHT_MAX = 4
_PARTS_FOR_EACH_IN_FLIGHT = 16


class Packer(Protocol):
  """A byte layout, such as `StateBytes` or `LearnerBytes`."""

  def pack(self, arrays: Any, /) -> bytes:
    """All bytes at once."""


@runtime_checkable
class _Chunker(Protocol):
  def chunks(self, arrays: Any, /) -> Iterator[memoryview]: ...


class Compute(Protocol):
  """What every compute can do with stored arrays: take all bytes at once."""

  def donated(self, learner: int, data: bytes) -> Any:
    """The state that a peer has given."""

  def resumed_arrays(
    self, learner: int, header: LearnerSnapshot, data: bytes
  ) -> Any:
    """The arrays of a life that goes on from a snapshot."""


def state_receiver(compute: Compute, learner: int) -> Receiver:
  """Takes a peer's state; in pieces, unless the compute is a stand-in."""
  if hasattr(compute, "state_receiver"):
    return compute.state_receiver(learner)
  return Collector(functools.partial(compute.donated, learner))


def arrays_receiver(
  compute: Compute, learner: int, header: LearnerSnapshot
) -> Receiver:
  """Takes a snapshot's arrays; in pieces, unless the compute is a stand-in."""
  if hasattr(compute, "arrays_receiver"):
    return compute.arrays_receiver(learner, header)
  return Collector(functools.partial(compute.resumed_arrays, learner, header))


def sizes(num_bytes: int) -> list[int]:
  """The size of each part of so many bytes."""
  count, rest = divmod(num_bytes, records._PART_BYTES)
  return [records._PART_BYTES] * count + [rest] * (rest > 0)


def batches(count: int) -> list[range]:
  """The numbers of so many parts, grouped as they travel together."""
  step = min(max(count // _PARTS_FOR_EACH_IN_FLIGHT, 1), _IN_FLIGHT_MAX)
  return [range(n, min(n + step, count)) for n in range(0, count, step)]


def cut(layout: Packer, arrays: Any) -> Iterator[bytes]:
  """The parts of some arrays, each made when it is asked for."""
  if not isinstance(layout, _Chunker):  # a stand-in, whose bytes are few
    yield from records.cut(layout.pack(arrays))
    return
  part = io.BytesIO()  # `getvalue` makes no copy
  for chunk in layout.chunks(arrays):
    while chunk:
      room = records._PART_BYTES - part.tell()
      part.write(chunk[:room])
      chunk = chunk[room:]
      if part.tell() == records._PART_BYTES:
        yield part.getvalue()
        part = io.BytesIO()
  if part.tell():
    yield part.getvalue()


def together(calls: Iterable[Call]) -> Job:
  """Performs operations in parallel; returns the tuple of their results."""
  first, *others = calls
  if others:
    return (yield Together((first, *others)))
  return ((yield first),)


def write_batch(
  name: records.Name,
  numbers: range,
  parts: Iterator[bytes],
  *,
  durable: bool = False,
) -> Job:
  """Writes the next parts under these numbers; returns their records."""
  batch = list(itertools.islice(parts, len(numbers)))
  yield from together(
    Call("put", (name(number), part), durable=durable)
    for number, part in zip(numbers, batch, strict=True)
  )
  return tuple(map(records.part_ref, batch))


def write(name: records.Name, parts: Iterator[bytes], num_bytes: int) -> Job:
  """Writes all parts durably; returns their records."""
  refs: list[PartRef] = []
  for numbers in batches(len(sizes(num_bytes))):
    refs += yield from write_batch(name, numbers, parts, durable=True)
  return tuple(refs)


def read(name: records.Name, refs: Sequence[PartRef], into: Receiver) -> Job:
  """The result of a receiver that is fed these parts, each verified.

  Raises `ValueError` if one is gone, torn or damaged.
  """
  for numbers in batches(len(refs)):
    yield from _read_batch(name, numbers, refs, into)
  return into.result()


def _read_batch(
  name: records.Name, numbers: range, refs: Sequence[PartRef], into: Receiver
) -> Job:
  items = yield from together(Call("get", (name(n),)) for n in numbers)
  for number, item in zip(numbers, items, strict=True):
    records.check_object(item and item.value, refs[number], describe(number))
    into.feed(item.value)


def describe(number: int) -> str:
  """What messages call the content of a part."""
  return f"bytes of part {number} of its state"

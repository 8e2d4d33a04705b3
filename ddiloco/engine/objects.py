"""Reads and writes a run's updates, outer steps, states and commit copies.

An update is one value: its header, and then the encoded outer gradients. Only
the store cuts it into parts. Formats 9 and 10 kept all but the first 64 MiB
under further keys, and format 4 kept everything there.

A replay needs the learner's event log up to each merged update. So a learner
usually writes its log first. On a distant store it writes both in parallel, and
the update's value begins with a copy of the log's new segment. Before the
syncer commits the update, it stores that segment unless the learner has.

An outer step is stored in its encoded form. The syncer applies the decoded step
to its own parameters too. Decoding is exact and subnormals count as zero, so
the only rounding is one f32 addition, and every holder of a version has the
same bits. The encoding error is stored with the outer optimizer state. Each
step names the checksums of the previous version, so a commit verifies the whole
chain.

Every R-th version (`codec.down_full_every`, 8) is also stored in f32. A learner
that holds the previous version reads only the step. One that does not, or whose
copy fails its checksum, reads the newest full version and the steps since.

A learner's state is written and read as a sequence of values, a few at a time.
The store cuts each value for its transfer, but needs the whole value in memory.
A state of 140 GB does not fit, so it is stored as numbered parts, which a
record names by their checksums. No other object is divided by the engine.

A run cannot be opened without commit 0 and the newest commit of each syncer
shard, so these have second copies. A copy is written only after its commit has
been created, so it never decides a round. It also shows that the round exists:
without it, a run that had lost its newest commit would look like a run that is
one round shorter. The search for the newest commit (`protocol.search`) runs
here as a job.
"""

import io
import itertools
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

from ddiloco.config.types import Refusal
from ddiloco.engine import jobs
from ddiloco.engine.interfaces import Downlink
from ddiloco.engine.ports import Job
from ddiloco.protocol import formats, keys, messages, tape, wire
from ddiloco.protocol import search as search_lib
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import (
  AnswerHeader,
  Commit,
  FragmentState,
  PartRef,
  StepRef,
)
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.schedule import Schedule
from ddiloco.store.interface import Item
from ddiloco.store.sealing import FromCopy, is_intact


def write_commit_copy(t: int, data: bytes) -> Job[None]:
  """Stores the copy of a commit that has been created."""
  yield from jobs.aside(jobs.put(keys.commit_copy(t), data, durable=not t))


def list_rounds() -> Job[list[int]]:
  """Returns the rounds that have a copy, ascending."""
  names = yield from jobs.aside(jobs.list_keys(keys.COPIES))
  return [t for t in map(keys.commit_copy_round, names) if t is not None]


def list_later() -> Job[list[str]]:
  """Returns keys of commits after the first, or of their copies, ascending."""
  if copies := [keys.commit_copy(t) for t in (yield from list_rounds()) if t]:
    return copies
  names = yield from jobs.aside(jobs.list_keys(keys.COMMITS))
  return [name for name in names if keys.commit_round(name)]


def explain_lost_start(where: str) -> Job[str]:
  """Returns why no run may be created in an exchange that lacks commit 0.

  It is empty if the exchange has no commits, or if commit 0 has just appeared.
  """
  if not (yield from list_later()):
    return ""
  if (yield from jobs.get(keys.commit(0), aside=True)):
    return ""
  return (
    f"the run in {where} has later commits, but commit 0 and its copy are "
    "gone. Does a lifecycle rule or a purge delete old objects there? ddiloco "
    "export still works with the run's workdir, and ddiloco restore --newest "
    "--into=DIR continues it."
  )


def read_commit_copy(t: int) -> Job[Item | None]:
  """Returns the copy of a commit, if there is an intact one."""
  item = yield from jobs.get(keys.commit_copy(t), aside=True)
  return item if is_intact(item) else None


def replace_damaged(t: int, item: Item) -> Job[Item]:
  """Returns what a reader should use in place of a stored commit.

  A damaged commit is replaced by its copy. If the run has gone on, it counts as
  emptied, so that the reader skips it.
  """
  if item.value == SWEPT or is_intact(item):
    return item
  if copy := (yield from read_commit_copy(t)):
    return copy
  passed = max((yield from list_rounds()), default=0) > t > 0
  return Item(SWEPT, item.generation) if passed else item


def repair_commit(t: int) -> Job[str | None]:
  """Rewrites a commit from its copy, or the reverse; returns the key written.

  If both are gone, the exchange has been emptied, and nothing is written.
  """
  names = keys.commit(t), keys.commit_copy(t)
  commit, copy = yield from jobs.get_all(names, aside=True)
  if commit and isinstance(commit.value, FromCopy):
    yield from jobs.put(names[0], bytes(commit.value), durable=True)
    return names[0]
  if commit and is_intact(commit) and not is_intact(copy):
    yield from write_commit_copy(t, commit.value)
    return names[1]
  sound = commit and (commit.value == SWEPT or is_intact(commit))
  if sound or not (copy and is_intact(copy)):
    return None
  swap = names[0], copy.value, commit.generation if commit else None
  return names[0] if (yield from jobs.compare_and_swap(*swap)) else None


def delete_commit_copy(rounds: Collection[int]) -> Job[None]:
  """Deletes the copies of these commits, except that of commit 0."""
  names = [keys.commit_copy(t) for t in rounds if t]
  yield from jobs.aside(jobs.delete_all(names))


STATE_PART_BYTES = 64 << 20
_IN_FLIGHT_MAX = 4
_PARTS_FOR_EACH_IN_FLIGHT = 16  # Only a small share of a state is in memory.

Name = Callable[[int], str]  # the key of a part by its number


def verify_part(data: bytes | None, ref: PartRef | StepRef, what: str) -> bytes:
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


def describe_part(number: int) -> str:
  """What messages call the content of a part."""
  return f"bytes of part {number} of its state"


def part_sizes(num_bytes: int, part_bytes: int) -> list[int]:
  """The size of each part of so many bytes."""
  count, rest = divmod(num_bytes, part_bytes)
  return [part_bytes] * count + [rest] * (rest > 0)


def check_sizes(
  refs: Sequence[PartRef], num_bytes: int, part_bytes: int
) -> None:
  """Raises `ValueError` unless these are the parts of so many bytes."""
  found = [ref.bytes for ref in refs]
  if found != part_sizes(num_bytes, part_bytes):
    raise ValueError(f"its parts have {sum(found)} bytes, not {num_bytes}")


def part_batches(num_bytes: int, part_bytes: int) -> list[range]:
  """The numbers of the parts, grouped as they travel together."""
  return _group(len(part_sizes(num_bytes, part_bytes)))


def _group(count: int) -> list[range]:
  step = min(max(count // _PARTS_FOR_EACH_IN_FLIGHT, 1), _IN_FLIGHT_MAX)
  return [range(n, min(n + step, count)) for n in range(0, count, step)]


def cut_into_parts(
  data: Iterator[memoryview] | bytes, part_bytes: int
) -> Iterator[bytes]:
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
  yield from jobs.put_all(values, durable=durable)
  return [PartRef(len(part), wire.checksum(part)) for part in batch]


def write_parts(
  name: Name,
  data: Iterator[memoryview] | bytes,
  num_bytes: int,
  part_bytes: int,
) -> Job[tuple[PartRef, ...]]:
  """Writes all parts of so many bytes durably; returns their records."""
  parts = cut_into_parts(data, part_bytes)
  refs: list[PartRef] = []
  for numbers in part_batches(num_bytes, part_bytes):
    refs += yield from write_batch(name, numbers, parts, durable=True)
  return tuple(refs)


def read_parts(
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
  items = yield from jobs.get_all(map(name, numbers))
  for number, item in zip(numbers, items, strict=True):
    take(
      verify_part(
        item.value if item else None, refs[number], describe_part(number)
      )
    )


ENCLOSED_BYTES_MAX = 64 << 10
_SEGMENT = re.compile(wire.MAGIC + rb" [0-9]{1,9} tape ")


class Enclosed(NamedTuple):
  """A segment of a learner's event log that has come with an update."""

  key: str
  data: bytes


def find_enclosed(key: AnswerId, value: bytes) -> Enclosed | None:
  """Returns the segment in an update, if it has one; raises `WireError`."""
  if not _SEGMENT.match(value):
    return None
  data, _ = wire.split(value)
  if len(data) > ENCLOSED_BYTES_MAX:
    raise wire.WireError(Refusal.SIZE, "the enclosed event log is too long")
  segment = wire.unframe("tape", data, tape.Segment)
  owner = tape.learner_actor(key.learner), key.incarnation
  if (segment.actor, segment.incarnation) != owner or segment.segment < 0:
    raise wire.WireError(Refusal.MALFORMED, "it encloses another event log")
  return Enclosed(keys.tape(*owner, segment.segment), data)


def secure_update(enclosed: Enclosed) -> Job[None]:
  """Stores a segment, if its learner's write has failed or has yet to end."""
  item = yield from jobs.get(enclosed.key, vital=True)
  if item is None or item.value != enclosed.data:
    yield from jobs.put(*enclosed, durable=True, vital=True)


def decode_update(value: bytes) -> tuple[AnswerHeader, bytes | None]:
  """Returns a header and the part that follows it; raises `WireError`."""
  header, first = messages.decode_answer(value)
  return header, first if formats.has_first_part(
    wire.format_of(value)
  ) else None


def read_update(
  key: AnswerId, refs: Sequence[PartRef], first: bytes | None
) -> Job[bytes | Refusal]:
  """Returns an update's verified bytes, or why it cannot be used.

  `first` is the part that `decode_update` has returned.
  """
  parts = [first] if refs and first is not None else []
  names = [keys.answer_part(*key, n) for n in range(len(parts), len(refs))]
  # A round may be waiting for this update, so an outage must not reject it.
  for item in (yield from jobs.get_all(names, vital=True)):
    if item is None:
      return Refusal.MISSING_PART
    if isinstance(item.value, wire.Unauthentic):
      return Refusal.UNAUTHENTIC
    parts.append(item.value)
  for part, ref in zip(parts, refs, strict=True):
    if len(part) != ref.bytes:
      return Refusal.SIZE
    if not wire.matches(part, ref.checksum):
      return Refusal.CHECKSUM
  return b"".join(parts)


def first_round(first: Commit) -> int:
  """The round from which a run's commit keys have no gaps, by its commit 0."""
  origin = first.genesis.origin if first.genesis else None
  return origin.round if origin else 0


def newest_round(schedule: Schedule, known: int) -> Job[int]:
  """Returns the newest round; `known` is `first_round` or a later one."""
  search = search_lib.newest_round(schedule, known)
  rounds = next(search)
  while True:
    items = yield from jobs.get_all(map(keys.commit, rounds))
    try:
      rounds = search.send(list(itertools.compress(rounds, items)))
    except StopIteration as stop:
      return stop.value


def open_step(
  p: int, ref: FragmentState, data: bytes | None, downlink: Downlink | None
) -> tuple[bytes, messages.StepLink]:
  """A step's payload, and its link to the version before; `ValueError`."""
  what = f"step to version {ref.version} of fragment {p}"
  if ref.step is None or downlink is None:
    raise ValueError(f"the run has no encoded {what}")
  data = verify_part(data, ref.step, what)
  size = downlink.payload_bytes(p, data)
  try:
    link = messages.decode(messages.StepLink, data[size:])
  except wire.WireError as error:
    raise ValueError(f"the {what} names no version before: {error}") from error
  if link.fragment != p or link.previous.version >= ref.version:
    raise ValueError(f"the {what} does not lead to it: {link}")
  return data[:size], link

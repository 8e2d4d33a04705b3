"""A corpus without text, which checks the positions that learners train on.

A position may be read twice only if it was borrowed without a claim, or if the
record took its first reader's ranges back. Otherwise a claim has gone wrong.
A learner that finds its ranges taken back keeps those of its next steps, which
then count as borrowed.
"""

import dataclasses

from ddiloco.protocol import keys, messages
from ddiloco.protocol._data_order import positions
from ddiloco.protocol._data_order.claims import DataOrder
from ddiloco.protocol._data_order.positions import Reading
from ddiloco.protocol.invariants import InvariantError
from ddiloco.protocol.learner_types import Step

_Position = tuple[str, int]  # a label, and a place in that label's order


@dataclasses.dataclass(eq=False)
class Reader:
  """The `SampleOrder` of one process of a learner."""

  learner: int
  batch_size: int
  samples: int  # of each label, and of each shard
  shards: int
  reading: Reading | None = None
  replaced: bool = False  # Its ranges may have been dealt again.

  def size(self, label: str) -> int:
    """Returns the number of samples with a label, or of all."""
    return self.samples

  def shard_sizes(self) -> tuple[int, ...]:
    """Returns the number of samples in each shard."""
    return (self.samples,) * self.shards

  def follow(self, reading: Reading | None) -> None:
    """Takes the positions of the next steps."""
    self.reading = reading


class Corpus:
  """Remembers who has trained on each position of the shared order."""

  def __init__(self, samples: int, shards: int) -> None:
    self._samples, self._shards = samples, shards
    self._readers: list[Reader] = []
    self._first_readers: dict[_Position, Reader] = {}
    self.borrowed: set[_Position] = set()
    self._holders: dict[int, int] = {}  # the incarnation of each learner
    self._left_out: set[tuple[int, int]] = (
      set()
    )  # incarnations that were holders

  @property
  def positions_read(self) -> int:
    """The number of distinct positions that have been trained on."""
    return len(self._first_readers)

  def continue_from(self, source: "Corpus") -> None:
    """Takes over what was borrowed in the run that this one is restored from.

    A snapshot may hold such positions for a learner's next steps.
    """
    self.borrowed |= source.borrowed

  def open(self, learner: int, batch_size: int) -> Reader:
    """Returns the reader of a process that starts."""
    for earlier in self._readers:
      earlier.replaced |= earlier.learner == learner
    reader = Reader(learner, batch_size, self._samples, self._shards)
    self._readers.append(reader)
    return reader

  def note_write(self, key: str, value: bytes) -> None:
    """Notes the learners that a new record of the order leaves out."""
    if key != keys.DATA_ORDER:
      return
    order = messages.decode(DataOrder, value)
    holders = {x.learner: x.incarnation for x in order.holders}
    for reader in self._readers:
      m = reader.learner
      reader.replaced |= m in self._holders and m not in holders
    self._left_out |= set(self._holders.items()) - set(holders.items())
    for holder in order.holders:
      if (
        incarnation := (holder.learner, holder.incarnation)
      ) in self._left_out:
        self._left_out.remove(incarnation)
        self._note_kept(holder.reading)
    self._holders = holders

  def _note_kept(self, reading: Reading) -> None:
    kept = positions.shortened(reading, positions.KEPT_STEPS * reading.batch)
    for held in kept.held:
      places = (x for pair in held.ranges for x in range(*pair))
      self.borrowed.update((held.label, place) for place in places)

  def read(self, reader: Reader, step: Step, count: int) -> None:
    """Notes a step's positions; `InvariantError` if they are not its own."""
    if step.reading is not None:
      reader.follow(step.reading)
      self._note_borrowed(reader.learner, step.reading)
    reading, m = reader.reading, reader.learner
    if reading is None or not positions.covers(
      reading, step.first_sample, count
    ):
      raise InvariantError(f"learner {m} must know the samples of {step}")
    found = positions.positions(reading, step.first_sample, count)
    for label, ranges in found.items():
      for place in (x for pair in ranges for x in range(*pair)):
        self._read_position(reader, (label, place))

  def _note_borrowed(self, learner: int, reading: Reading) -> None:
    for held in reading.held:
      ranges = positions.borrowed(reading, held.label, learner, held.end)
      places = (x for pair in ranges for x in range(*pair))
      self.borrowed.update((held.label, place) for place in places)

  def _read_position(self, reader: Reader, position: _Position) -> None:
    first = self._first_readers.get(position)
    if first is None:
      self._first_readers[position] = reader
    elif not (first.replaced or reader.replaced or position in self.borrowed):
      raise InvariantError(
        f"learner {reader.learner} must not train on position {position}, "
        f"which learner {first.learner} has claimed and read"
      )

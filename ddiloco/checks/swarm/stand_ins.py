"""The swarm's stand-ins for arrays and data, which have norms and losses.

An update's norm grows with its steps and its learning rate. A defect multiplies
the norm, and the loss of the learner's own parameters. It lies in the hardware,
or in the optimizer state, which checkpoints and transfers then carry into other
processes.

The corpus has no text, and checks the positions that learners train on. A
position may be read twice only if it was borrowed without a claim, or if the
record took its first reader's ranges back. Otherwise a claim has gone wrong. A
learner that finds its ranges taken back keeps those of its next steps, which
then count as borrowed.
"""

import dataclasses
import enum
import functools
import operator
import random
from collections.abc import Sequence
from typing import Any, NamedTuple

from ddiloco.config import Config
from ddiloco.engine.arrays.streams import Collector
from ddiloco.engine.compute import Restored
from ddiloco.engine.interfaces import SaveCheckpoint, Suspects
from ddiloco.engine.learner.step_checks import MERGED_LOSS
from ddiloco.engine.ports import StepResult
from ddiloco.protocol import course, keys, messages
from ddiloco.protocol import data_order as data_order_lib
from ddiloco.protocol.data_order import DataOrder, Reading
from ddiloco.protocol.invariants import InvariantError
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import Commit, Contribution
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.null_arrays import (
  ANSWER_BYTES,
  NON_FINITE,
  NORM,
  STATE,
  Intake,
  NullLearnerArrays,
  NullStateBytes,
)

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

  def continue_from(self, source: Corpus) -> None:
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
    kept = data_order_lib.shortened(
      reading, data_order_lib.KEPT_STEPS * reading.batch
    )
    for held in kept.held:
      places = (x for pair in held.ranges for x in range(*pair))
      self.borrowed.update((held.label, place) for place in places)

  def read(self, reader: Reader, step: Step, count: int) -> None:
    """Notes a step's positions; `InvariantError` if they are not its own."""
    if step.reading is not None:
      reader.follow(step.reading)
      self._note_borrowed(reader.learner, step.reading)
    reading, m = reader.reading, reader.learner
    if reading is None or not data_order_lib.covers(
      reading, step.first_sample, count
    ):
      raise InvariantError(f"learner {m} must know the samples of {step}")
    found = data_order_lib.positions(reading, step.first_sample, count)
    for label, ranges in found.items():
      for place in (x for pair in ranges for x in range(*pair)):
        self._read_position(reader, (label, place))

  def _note_borrowed(self, learner: int, reading: Reading) -> None:
    for held in reading.held:
      ranges = data_order_lib.borrowed(reading, held.label, learner, held.end)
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


METRICS = ("loss", "learning_rate")
_LOSS, _WRONG_LOSS = 2.0, 60.0
_STEPS_EXPONENT = 0.6
_NOISE = 0.15  # of norms, to either side
_LOSS_NOISE = 0.04  # No two losses differ by the guard's margin.
_SPIKE = 1e5  # The default guard refuses such an update.
_NORM_MAX = 2**52  # A fault script may multiply it by another 1,000.
_CORRUPT_STATE = STATE.upper()


class Spoilt(enum.Enum):
  """What is wrong with a fragment's updates."""

  VALUES = "values"  # They are not finite, which the learner notices.
  ENCODING = "encoding"  # Only the payload is not, which the syncer notices.
  SIZE = "size"  # The payload is too long.


@dataclasses.dataclass
class FragmentFault:
  """Spoils one fragment's updates in one process."""

  fragment: int
  how: Spoilt
  is_lasting: bool  # False: a version that overwrites the fragment cures it.
  is_over: bool = False
  hits: int = 0


class _State(NamedTuple):
  """A learner's training state."""

  corrupt: bool = False
  params: Sequence[bytes] = ()


class _StateBytes(NullStateBytes):
  def chunks(self, state: Any) -> bytes:
    return _CORRUPT_STATE if state.corrupt else STATE


class _Work(NamedTuple):
  """Sums over some of the steps that a process has taken."""

  steps: int = 0
  wrong_steps: int = 0
  rates: float = 0.0

  def without(self, other: _Work) -> _Work:
    return _Work(*map(operator.sub, self, other, strict=True))


class SwarmCompute(NullCompute):
  """Makes the stand-ins, and knows which of their updates are wrong."""

  def __init__(
    self,
    config: Config,
    rng: random.Random,
    *,
    samples: int,
    metrics: Sequence[str],
    factor: float,
  ) -> None:
    """Prepares a run without a defect.

    Args:
      config: The run's config.
      rng: The source of the noise.
      samples: The size of the shared data order; 0: there is none.
      metrics: Those of `METRICS` that steps report.
      factor: By which a defect multiplies updates.
    """
    super().__init__(config)
    self.config, self.rng = config, rng
    self.metrics, self.factor = metrics, factor
    self.corpus = Corpus(samples, config.data.shards) if samples else None
    self.rate = config.inner.learning_rate  # of anybody's newest step
    self.broken: set[int] = set()  # learners whose hardware has the defect
    self.unsound: set[int] = set()  # learners that have taken a wrong step
    # The share of wrong steps in each update that has any, by its bytes.
    self.wrong: dict[bytes, float] = {}
    self._newest: dict[int, _LearnerArrays] = {}
    self._saved: dict[int, Restored] = {}

  def follow(self, commit: Commit) -> None:
    """Takes the learning rate of the commit that a restored run begins at."""
    values = course.in_force(course.of(commit), commit.round)
    self.rate = float(values.get("inner.learning_rate", self.rate))

  def corrupt_state(self, learner: int) -> None:
    """Gives the defect to the optimizer state of a learner's newest process."""
    if learner in self._newest:
      self._newest[learner].corrupt = True

  def take_back_step(self, learner: int) -> None:
    """Undoes the step that a learner has begun; a loop would not take it."""
    self._newest[learner].take_back_step()

  def spoil_last_step(self, learner: int) -> None:
    """Makes all further updates of a learner's newest process far too large."""
    self._newest[learner].spike = _SPIKE
    self.unsound.add(learner)

  def spoil_fragment(self, learner: int, fault: FragmentFault) -> None:
    """Gives a fault to a learner's newest process."""
    if learner in self._newest:
      self._newest[learner].fault = fault

  def travel(self, learner: int) -> NullStateBytes:
    """Returns the byte layout in which a state goes to a peer."""
    return _StateBytes()

  def fresh(self, learner: int) -> Any:
    """Returns a sound state."""
    return _State()

  def state_receiver(self, learner: int) -> Collector:
    """Returns the receiver for the state that a peer gives."""
    return Collector(lambda data: _State(corrupt=data == _CORRUPT_STATE))

  def restore(self, learner: int) -> Restored | None:
    """Returns a learner's newest checkpoint."""
    return self._saved.get(learner)

  def saver(self, learner: int) -> SaveCheckpoint:
    """Returns the function that saves a learner's checkpoints."""
    return functools.partial(self._save, learner)

  def _save(self, learner: int, state: Any, position: dict[str, Any]) -> None:
    self._saved[learner] = Restored(state, position)

  def placed(self, learner: int, state: Any, params: Sequence[bytes]) -> Any:
    """Returns a state with these parameters."""
    return _State(state.corrupt, params)

  def learner_arrays(self, learner: int, state: Any) -> NullLearnerArrays:
    """Returns the arrays of a process; a snapshot's have no `state`."""
    intake = self._intakes[learner]
    arrays = _LearnerArrays(self, learner, intake, state or _State())
    self._newest[learner] = arrays
    return arrays


class _LearnerArrays(NullLearnerArrays):
  """The arrays of one process of a learner."""

  travel = _StateBytes()
  repeats_steps = True
  data_order: Any = None  # a `Reader`, if there is a corpus

  def __init__(
    self, compute: SwarmCompute, learner: int, intake: Intake, state: _State
  ) -> None:
    count = compute.config.sync.num_fragments
    super().__init__(intake, count, state.params, compute.downlink)
    self._compute, self._learner = compute, learner
    self.corrupt = state.corrupt
    self.fault: FragmentFault | None = None
    self.spike = 1.0  # the factor of its updates
    self._spoilt: dict[Contribution, Spoilt] = {}
    self._taken = _Work()  # in this process
    self._before_step = self._taken
    # The part of that which each fragment has merged or dropped.
    self._done = [_Work()] * count
    self._merged: dict[int, _Work] = {}  # what its next version has merged
    # An update's norm, and what had been taken by then. Repetitions are equal.
    self._sent: dict[Contribution, tuple[int, _Work]] = {}
    self._is_resumed = not state.params  # It may hold another process's steps.
    if compute.corpus:
      self.data_order = compute.corpus.open(learner, intake.samples_per_step)

  def step(self, command: Step) -> StepResult:
    compute, result = self._compute, super().step(command)
    if compute.corpus and self.data_order:
      compute.corpus.read(self.data_order, command, result.samples)
    steered = dict(command.settings).get("inner.learning_rate")
    compute.rate = float(steered or compute.config.inner.learning_rate)
    is_wrong = self.corrupt or self._learner in compute.broken
    if is_wrong:
      compute.unsound.add(self._learner)
    steps, wrong_steps, rates = self._before_step = self._taken
    self._taken = _Work(steps + 1, wrong_steps + is_wrong, rates + compute.rate)
    # A process's first step begins at the merged model, too.
    is_merged = not (steps or self._is_resumed)
    loss = _WRONG_LOSS if is_wrong and not is_merged else _LOSS
    loss *= self._draw_noise(_LOSS_NOISE)
    values = {"loss": loss, "learning_rate": compute.rate}
    self.last_metrics = {name: values[name] for name in compute.metrics}
    if command.from_merged and "loss" in compute.metrics:
      self.last_metrics[MERGED_LOSS] = _LOSS * self._draw_noise(_LOSS_NOISE)
    return result

  def take_back_step(self) -> None:
    self._taken = self._before_step

  def finish(self, result: StepResult) -> float:
    return self.last_metrics.get("loss", 0.0)

  def copy_state(self, last: Any = False) -> Any:
    return _State(self.corrupt)

  def apply(self, command: ApplyFragments) -> None:
    super().apply(command)
    if (fault := self.fault) and fault.fragment in command.fragments:
      fault.is_over |= not (fault.is_lasting or command.keeps)
    for p in command.fragments:
      merged = self._merged.pop(p, self._done[p])
      self._done[p] = merged if command.keeps else self._taken
      kept = self._taken.without(self._done[p]).steps
      assert kept == command.kept_steps or self._is_resumed, (kept, command)

  def settle(self, command: Settle) -> None:
    merged = self._encoded.get((command.round, command.attempt))
    for item in merged.contributions if merged else ():
      if item in self._sent:
        self._merged[item.fragment] = self._sent[item][1]
    super().settle(command)

  def encode(self, command: Encode) -> Encode:
    for item in command.contributions:
      if item not in self._sent:
        self._sent[item] = self._measure(item), self._taken
        fault = self.fault
        if fault and fault.fragment == item.fragment and not fault.is_over:
          self._spoilt[item] = fault.how
          fault.hits += 1
    return super().encode(command)

  def norms(self, encoded: Encode) -> Any:
    if Spoilt.VALUES in map(self._spoilt.get, encoded.contributions):
      return None
    return tuple([self._sent[item][0] for item in encoded.contributions])

  def find_suspects(self, encoded: Encode, cause: object) -> Any:
    for item in encoded.contributions:
      if item in self._spoilt:
        return Suspects((item.fragment,), f"'tensor {item.fragment}'")
    return None

  def part(self, encoded: Encode) -> bytes:
    return b"".join(map(self._pack, encoded.contributions))

  def _pack(self, item: Contribution) -> bytes:
    how = self._spoilt.get(item)
    if how is Spoilt.ENCODING:
      return NON_FINITE
    return self._sent[item][0].to_bytes(ANSWER_BYTES + (how is Spoilt.SIZE))

  def _measure(self, item: Contribution) -> int:
    compute = self._compute
    work = self._taken.without(self._done[item.fragment])
    rate = work.rates / work.steps if work.steps else compute.rate
    norm = NORM * item.steps**_STEPS_EXPONENT * self._draw_noise()
    norm *= self.spike * rate / (compute.config.inner.learning_rate or 1.0)
    share = work.wrong_steps and work.wrong_steps / work.steps
    size: int = min(round(norm * (1 + (compute.factor - 1) * share)), _NORM_MAX)
    if share:  # The noise makes the bytes unique.
      compute.wrong[size.to_bytes(ANSWER_BYTES)] = share
    return size

  def _draw_noise(self, share: float = _NOISE) -> float:
    return self._compute.rng.uniform(1 - share, 1 + share)

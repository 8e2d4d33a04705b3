"""Lets the steps of simulated learners wait until a result is needed.

Simulated learners compute their steps one after the other. A step evicts the
interpreter's code and data from the processor's caches, so the work that
follows it takes several times as long as it would otherwise. But a simulated
learner needs its step's result only when the step ends in virtual time, and by
then the other learners have begun theirs. So steps wait in a queue until the
first result is needed. Each has the same inputs as without the queue.
"""

import collections
from collections.abc import (
  Callable,
  Iterator,
  Mapping,
)

import jax

from ddiloco.config import Config
from ddiloco.engine.data.handover import Handover
from ddiloco.engine.learner.trainer import ProgramTrainer
from ddiloco.engine.loading import Model
from ddiloco.engine.ports import Batch, Program, State
from ddiloco.protocol.learner_types import Step

Metrics = Mapping[str, object]

# The method of a program that takes a batch and a clock, and returns the rest
# of `step` as a pure function of the state.
_PREPARE = "_prepare_step"


def can_queue(program: Program) -> bool:
  """Whether a program's steps may wait, and would gain from it."""
  # Not for a subclass or a wrapper, whose `step` may do more than that.
  is_pure = _PREPARE in vars(type(program)) and "step" not in vars(program)
  # Otherwise the steps overlap with the interpreter's work, which is better.
  blocks = not jax.config.values["jax_cpu_enable_async_dispatch"]
  return is_pure and blocks and jax.default_backend() == "cpu"


class StepQueue:
  """The steps that have begun but are not computed, one for each trainer."""

  def __init__(self) -> None:
    self._steps = collections.deque[QueuedStep]()

  def add(self, compute: Callable[[], Metrics]) -> "QueuedStep":
    """Appends a step."""
    self._steps.append(QueuedStep(self, compute))
    return self._steps[-1]

  def drain(self) -> None:
    """Computes all steps, in the order in which they began."""
    while self._steps:
      self._steps.popleft().compute()


class QueuedStep(Metrics):
  """The metrics of a step. Reading them computes it."""

  def __init__(self, queue: StepQueue, compute: Callable[[], Metrics]) -> None:
    self._queue = queue
    self._compute: Callable[[], Metrics] | None = compute  # until it is called
    self._metrics: Metrics = {}

  def compute(self) -> None:
    """Takes the step; for the queue alone."""
    compute, self._compute = self._compute, None
    assert compute is not None
    self._metrics = compute()

  def wait(self) -> Metrics:
    """Drains the queue if this step is still in it; returns the metrics."""
    if self._compute is not None:
      self._queue.drain()
    return self._metrics

  def __getitem__(self, name: str) -> object:
    return self.wait()[name]

  def __iter__(self) -> Iterator[str]:
    return iter(self.wait())

  def __len__(self) -> int:
    return len(self.wait())


class QueuedTrainer(ProgramTrainer):
  """A trainer whose step waits until its state or its metrics are used."""

  def __init__(
    self,
    config: Config,
    model: Model,
    state: State,
    handover: Handover | None,
    queue: StepQueue,
  ) -> None:
    self._queue = queue
    self._step: QueuedStep | None = None  # the newest
    self._has_stepped = False
    self._prepare = getattr(model.program, _PREPARE)
    super().__init__(config, model, state, handover)

  @property
  def state(self) -> State:
    """The state after all steps that have begun."""
    self._wait()
    return self._state

  @state.setter
  def state(self, state: State) -> None:
    self._wait()
    self._state = state

  def _wait(self) -> None:
    if self._step is not None:
      self._step.wait()

  def _run(self, command: Step, batch: Batch) -> Metrics:
    if not self._has_stepped:
      # Tracing calls a user's optimizer, whose errors must not be raised in
      # another learner's job.
      self._has_stepped = True
      return super()._run(command, batch)
    self._wait()
    step = self._prepare(batch, self._read_clock(command))

    def compute() -> Metrics:
      metrics: Metrics
      self._state, metrics = step(self._state)
      return metrics

    self._step = self._queue.add(compute)
    return self._step

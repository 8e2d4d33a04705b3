"""Dispatches a learner's inner steps, and keeps its devices busy between them.

The state machine starts a step when it is told that the previous one is done.
If that waited for the loss, the devices would idle while the host dispatches.
So a live learner reports a long step shortly before its expected end, and the
programs of the step boundary queue up behind it. Reporting it right after its
dispatch would also avoid the gap, but would apply every commit a whole step
later. That is done only for a step that is shorter than the time which the host
may need.

At most one step is queued behind the one that is running.

On several GPUs, the call of a step can block if its optimizer has collectives,
as a sharded Muon does, or if it has experts. The devices may then idle between
steps.
"""

import collections
import functools
import statistics
from collections.abc import Callable, Mapping
from concurrent import futures
from concurrent.futures import Future
from typing import NamedTuple

import jax
import numpy as np
from msgspec.structs import replace

from ddiloco.config.types import MILLISECOND_NS, SECOND_NS
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.data.claims import DataClaimer
from ddiloco.engine.learner.context import LearnerContext
from ddiloco.engine.ports import Job, Ready, StepResult
from ddiloco.protocol.learner_types import Step, StepDone

MEASURED_STEPS = 5  # whose median time is expected of the next one
_SHORTEST_STEP_NS = 2 * MILLISECOND_NS  # A second thread would save nothing.
# A step is reported an eighth of its time before its end, within these bounds.
_LEAD_MIN_NS, _LEAD_MAX_NS = 25 * MILLISECOND_NS, 250 * MILLISECOND_NS
_NO_LOSS = float(np.finfo(np.float32).max)  # as for a loss that is not finite


def choose_report_ns(step_ns: int) -> int | None:
  """How long after its start to report a step; None: when it is computed."""
  if step_ns < _SHORTEST_STEP_NS:
    return None
  return max(step_ns - min(max(step_ns // 8, _LEAD_MIN_NS), _LEAD_MAX_NS), 0)


class Dispatched(NamedTuple):
  """A step that the devices have been given."""

  number: int
  at_ns: int
  metrics: object
  read_loss: Callable[[], float]  # to be called once, when it is computed


class _Waiter:
  """Lets a job wait for a future with `Ready`, as it would for an array."""

  def __init__(self, loss: Future[float], timeout_ns: int | None = None):
    self._loss = loss
    self._timeout_s = None if timeout_ns is None else timeout_ns / SECOND_NS

  def block_until_ready(self) -> _Waiter:
    futures.wait([self._loss], self._timeout_s)
    return self


class StepWatcher:
  """Measures a learner's steps, and decides when each one is reported."""

  def __init__(
    self, now_ns: Callable[[], int], may_end_early: Callable[[int], bool]
  ) -> None:
    """Takes a real clock, and a veto that is asked with a step's number."""
    self._now_ns, self._may_end_early = now_ns, may_end_early
    self._thread = futures.ThreadPoolExecutor(1, "steps")
    self._times_ns: collections.deque[int] = collections.deque(
      maxlen=MEASURED_STEPS
    )
    self._ended_ns = 0  # of the last computed step
    self._early: Future[float] | None = None  # the last early step's loss
    self._loss = 0.0  # the newest that is known

  @property
  def is_ahead(self) -> bool:
    """Whether the devices are still computing a step that was reported."""
    early = self._early  # Another thread changes it.
    return early is not None and not early.done()

  def wait(self, step: Dispatched) -> Job[tuple[float, Future[float] | None]]:
    """Waits until a step is to be reported; raises the error of a failed one.

    Returns:
      The newest known loss, and the step's own if that is yet to come.
    """
    if self._early is not None:
      yield Ready(_Waiter(self._early))
      self._early.result()
      self._early = None
    begin_ns, report_ns = max(step.at_ns, self._ended_ns), None
    if len(self._times_ns) == MEASURED_STEPS:
      report_ns = choose_report_ns(statistics.median_low(self._times_ns))
    if report_ns is None:
      return self._watch(step, begin_ns), None
    # A step may be shorter than expected, so another thread waits for its end.
    loss = self._thread.submit(self._watch, step, begin_ns)
    yield Ready(_Waiter(loss, max(begin_ns + report_ns - self._now_ns(), 0)))
    if not loss.done() and self._may_end_early(step.number):
      self._early = loss
      return self._loss, loss
    yield Ready(_Waiter(loss))
    return loss.result(), None

  def _watch(self, step: Dispatched, begin_ns: int) -> float:
    jax.block_until_ready(step.metrics)
    self._ended_ns = self._now_ns()
    self._times_ns.append(self._ended_ns - begin_ns)
    self._loss = step.read_loss()
    return self._loss


def add_loss(event: StepDone, loss: Future[float]) -> Job[StepDone]:
  """Returns an early step's event with its own loss, once that is computed."""
  yield Ready(_Waiter(loss))
  # The next step raises a failed one's error. The event log is still written.
  return replace(event, loss=_NO_LOSS if loss.exception() else loss.result())


class _Call:
  """What the call of a step has returned, and when."""

  result: StepResult
  returned_ns: int
  is_postponed: bool  # It was to be a step of a probe, which has to wait.


class StepRunner:
  """Runs inner steps, and counts the time that is lost between them."""

  def __init__(
    self,
    context: LearnerContext,
    claimer: DataClaimer | None,
    now_ns: Callable[[], int],
    may_end_early: Callable[[int], bool] | None,
    may_block: bool = False,
  ) -> None:
    """With `may_end_early`, the steps that it allows are reported early.

    If a step's call `may_block`, it is made after the transition.
    """
    self._may_block = may_block
    self._context, self._claimer, self._now_ns = context, claimer, now_ns
    self._watcher: StepWatcher | None = None
    if may_end_early is not None:
      self._watcher = StepWatcher(now_ns, may_end_early)
    self._overhead_ns = 0  # since the last step was dispatched
    # The newest computed step, and its metrics.
    self.last_computed: tuple[int, Mapping[str, float]] = 0, {}

  def start(self, command: Step) -> Work:
    """Dispatches a step; returns the work of waiting for it."""
    overhead_ns, self._overhead_ns = self._overhead_ns, 0
    call, command = _Call(), self._context.copies.admit(command)
    call.is_postponed = self._context.copies.is_probe_waiting

    def dispatch() -> None:
      call.result = self._context.arrays.step(command)
      call.returned_ns = self._now_ns()

    job = self._finish(command, call, overhead_ns)
    if self._may_block:
      return Work(Lane.COMPUTE, job, dispatch)
    dispatch()
    return Work(Lane.COMPUTE, job)

  def count_overhead(self, begin_ns: int) -> None:
    """Counts the time since `begin_ns`, unless the devices were still busy."""
    if not (self._watcher and self._watcher.is_ahead):
      self._overhead_ns += self._now_ns() - begin_ns

  def _finish(
    self, command: Step, call: _Call, overhead_ns: int
  ) -> Job[StepDone]:
    step, result = command.step, call.result
    self._context.arrays.prefetch(command.first_sample + result.samples)
    read_loss = functools.partial(self._read_loss, command, call)
    if self._watcher is None:
      yield Ready(result.metrics)
      loss, late_loss = read_loss(), None
    else:
      dispatched = Dispatched(step, call.returned_ns, result.metrics, read_loss)
      loss, late_loss = yield from self._watcher.wait(dispatched)
    claimed = self._claimer.hand_over(step) if self._claimer else None
    done = StepDone(
      step,
      result.tokens,
      result.samples,
      loss,
      overhead_ns,
      claimed,
      self._context.dismissal.probe.wants_merged,
    )
    if late_loss is not None:
      completion = add_loss(done, late_loss)
      self._context.event_log.complete_later(done, completion)
    return done

  def _read_loss(self, command: Step, call: _Call) -> float:
    """Takes the metrics of each step once, in order, when it is computed."""
    arrays = self._context.arrays
    loss = arrays.finish(call.result)
    self.last_computed = command.step, arrays.last_metrics
    self._context.meter.add_step(arrays.last_metrics)
    if not call.is_postponed:  # A probe compares losses of the same time.
      self._context.dismissal.note_step(arrays.last_metrics)
    return loss

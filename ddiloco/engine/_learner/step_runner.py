"""Dispatches a learner's inner steps, and reports each one when it is done."""

import functools
from collections.abc import Callable, Mapping

from ddiloco.engine._data.claims import DataClaimer
from ddiloco.engine._learner import early_dispatch
from ddiloco.engine._learner.context import LearnerContext
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.ports import Job, Ready, StepResult
from ddiloco.protocol.learner_types import Step, StepDone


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
    self._watcher: early_dispatch.StepWatcher | None = None
    if may_end_early is not None:
      self._watcher = early_dispatch.StepWatcher(now_ns, may_end_early)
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
      dispatched = early_dispatch.Dispatched(
        step, call.returned_ns, result.metrics, read_loss
      )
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
      completion = early_dispatch.add_loss(done, late_loss)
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

"""Keeps the devices busy between two steps of a live learner.

The state machine starts a step when it is told that the previous one is done.
If that waited for the loss, the devices would idle while the host dispatches.
So a long step is reported shortly before its expected end, and the programs of
the step boundary queue up behind it. Reporting it right after its dispatch
would also avoid the gap, but would apply every commit a whole step later. That
is done only for a step that is shorter than the time which the host may need.

At most one step is queued behind the one that is running.
"""

import collections
import statistics
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from typing import NamedTuple

import jax
import numpy as np
from msgspec.structs import replace

from ddiloco.engine.ports import Job, Ready
from ddiloco.protocol.learner_types import StepDone
from ddiloco.types import MILLISECOND_NS, SECOND_NS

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

  def block_until_ready(self) -> "_Waiter":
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

"""Warns a user's loop of what its losses show.

A loop gets a warning if its first losses show that a peer reads the same
batches. It is also warned of its first loss that is not finite.
"""

import contextlib
import math
import threading

from ddiloco.live.log import logger
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.report import same_batches
from ddiloco.store.interface import Exchange, ExchangeError

_FIRST_REPEAT_STEPS = 8


class BatchCheck(Observer):
  """Stores and compares the losses in a thread, so that no step waits.

  A peer may be behind. So it compares again after 8, 16, 32, ... more steps,
  which takes few requests however long the run is.
  """

  def __init__(self, exchange: Exchange, learner: int) -> None:
    self._exchange, self._learner = exchange, learner
    self._losses: list[float] = []
    self._is_stored = self._has_warned = False
    self._steps, self._due_step = 0, _FIRST_REPEAT_STEPS
    self._thread: threading.Thread | None = None

  def _start(self) -> None:
    self._thread = threading.Thread(target=self._check, daemon=True)
    self._thread.start()

  def after_step(self, step: LoopStep) -> None:
    """Compares if that is due, and the last comparison has ended."""
    if step.first_losses:
      self._losses = step.first_losses
      self._start()
    elif self._thread is not None:
      self._steps += 1
      is_due = self._steps >= self._due_step
      if is_due and not (self._thread.is_alive() or self._has_warned):
        self._due_step = 2 * self._steps
        self._start()

  def close(self, *, has_failed: bool) -> None:
    """Checks once more, because peers may have started later."""
    if self._thread is not None and not has_failed:
      self._thread.join()
      if not self._has_warned:
        self._check()

  def _check(self) -> None:
    with contextlib.suppress(ExchangeError):  # The learner reports outages.
      if not self._is_stored:
        self._exchange.put(
          *same_batches.encode_first_losses(self._learner, self._losses)
        )
        self._is_stored = True
      found = same_batches.find_same_batches(self._exchange)
      if found and self._learner in found.learners:
        self._has_warned = True
        logger.warning("%s.", found.text)


class LossCheck(Observer):
  """Warns once. Updates that are not finite are never merged."""

  def __init__(self, learner: int) -> None:
    self._learner, self._has_warned = learner, False

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    if self._has_warned or math.isfinite(step.metrics.get("loss", 0.0)):
      return
    self._has_warned = True
    logger.warning(
      "learner %d's loss is not finite at round %d. Check its data and its "
      "learning rate. If your loop masks or normalizes weights, do that "
      "before each step too, because merges do not keep such constraints.",
      self._learner,
      step.round,
    )

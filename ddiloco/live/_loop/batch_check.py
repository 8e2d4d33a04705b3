"""Warns a loop whose first losses show that a peer reads the same batches."""

import contextlib
import threading

from ddiloco.engine.ports import Exchange, ExchangeError
from ddiloco.live.log import logger
from ddiloco.report import _same_batches


class BatchCheck:
  """Stores and compares the losses in a thread, so that no step waits."""

  def __init__(
    self, exchange: Exchange, learner: int, losses: list[float]
  ) -> None:
    self._exchange, self._learner, self._losses = exchange, learner, losses
    self._is_stored = self._has_warned = False
    self._thread = threading.Thread(target=self._check, daemon=True)
    self._thread.start()

  def finish(self) -> None:
    """Checks once more, because peers may have started later."""
    self._thread.join()
    if not self._has_warned:
      self._check()

  def _check(self) -> None:
    with contextlib.suppress(ExchangeError):  # The learner reports outages.
      if not self._is_stored:
        self._exchange.put(*_same_batches.encode(self._learner, self._losses))
        self._is_stored = True
      found = _same_batches.find(self._exchange)
      if found and self._learner in found.learners:
        self._has_warned = True
        logger.warning("%s.", found.text)

"""Calls a user's receiver of metrics in a thread, behind a bounded queue.

Up to 10,000 calls are queued, and beyond that the oldest are dropped. If a call
takes over 10 s, its stack is logged. At its end, a process waits up to a minute
for the queue. An exception turns the callback off, with a warning.
"""

import collections
import logging
import threading
import time
from collections.abc import Callable
from typing import TypeVar

from ddiloco.engine._progress import stacks

Receiver = Callable[[dict[str, float], int], object]
_Receiver = TypeVar("_Receiver", bound=Receiver)
_QUEUED_MAX = 10_000  # calls; a few MB
_HUNG_S = 10.0  # in one call, before its stack is logged
_CONNECT_S = 30.0
_CLOSE_S = 60.0  # for the calls that are still queued at the end
_logger = logging.getLogger("ddiloco")


class MetricsRelay:
  """Passes metrics on in order. A full queue drops the oldest."""

  def __init__(
    self,
    make_receiver: Callable[[], _Receiver],
    finish: Callable[[_Receiver], None] = lambda _: None,
  ) -> None:
    """Calls both functions in the thread too, because they may connect."""
    self._queue: collections.deque[tuple[dict[str, float], int]] = (
      collections.deque(maxlen=_QUEUED_MAX)
    )
    self._changed = threading.Condition()
    self._closed = False
    self._dropped = 0
    self._busy_s: float | None = time.monotonic()  # since when it is in a call
    self._reported = False
    self._connected = False
    self._thread = threading.Thread(
      target=self._serve,
      args=[make_receiver, finish],
      name="metrics",
      daemon=True,
    )
    self._thread.start()

  def await_connection(self) -> None:
    """Waits until the receiver is made or has failed, for at most 30 s."""
    with self._changed:
      self._changed.wait_for(
        lambda: self._connected or self._closed, _CONNECT_S
      )

  def send(self, values: dict[str, float], step: int) -> None:
    """Queues a call; never waits for the receiver."""
    with self._changed:
      if self._closed:
        return
      full = len(self._queue) == self._queue.maxlen
      self._dropped += full
      self._queue.append((values, step))
      self._changed.notify()
    if full and self._dropped == 1:
      _logger.warning(
        "live.metrics is %d calls behind, so the oldest are dropped",
        len(self._queue),
      )
    if not self._reported and self._hangs():
      self._reported = True
      _logger.warning(
        "live.metrics has not returned for %.0f s. Training continues.\n%s",
        _HUNG_S,
        stacks.format_stacks(self._thread),
      )

  def close(self) -> None:
    """Waits for the queued calls, unless the receiver hangs or is too slow."""
    with self._changed:
      self._closed = True
      self._changed.notify()
    end_s = time.monotonic() + _CLOSE_S
    while self._thread.is_alive() and time.monotonic() < end_s:
      if self._connected and self._hangs():  # Connecting may take longer.
        break
      self._thread.join(_HUNG_S / 100)
    with self._changed:
      missed, self._dropped = self._dropped + len(self._queue), 0
      self._queue.clear()
    if missed:
      _logger.warning(
        "live.metrics has missed %d calls. The TensorBoard files have them.",
        missed,
      )

  def _hangs(self) -> bool:
    busy_s = self._busy_s
    return busy_s is not None and time.monotonic() - busy_s > _HUNG_S

  def _serve(
    self,
    make_receiver: Callable[[], _Receiver],
    finish: Callable[[_Receiver], None],
  ) -> None:
    try:
      receive = make_receiver()
      with self._changed:
        self._connected = True
        self._changed.notify_all()
      while (call := self._take()) is not None:
        receive(*call)
      finish(receive)
    except Exception as error:  # A user's function may raise anything.
      _logger.warning("live.metrics failed, and is no longer called: %r", error)
      with self._changed:
        self._closed = True
        self._queue.clear()
        self._changed.notify_all()

  def _take(self) -> tuple[dict[str, float], int] | None:
    """Waits for the next call; None once the relay is closed and empty."""
    with self._changed:
      self._busy_s = None
      self._changed.wait_for(lambda: self._queue or self._closed)
      if not self._queue:
        return None
      self._busy_s = time.monotonic()
      return self._queue.popleft()

"""Connects a built-in role's watchdog to its sentinel and to its launcher.

Only the commands `learner` and `syncer` have a guard. A user's script has none.
"""

import math
import threading

from ddiloco.config import LiveConfig
from ddiloco.engine._progress import watchdog as watchdog_lib
from ddiloco.engine._progress.watchdog import Stretch, Task, Watchdog
from ddiloco.live._activity import meter, signs
from ddiloco.live._activity.sentinel import Sentinel
from ddiloco.live._restarts import progress
from ddiloco.live.log import logger
from ddiloco.types import SECOND_NS


class Guard:
  """A thread that serves the newest watchdog of this process."""

  def __init__(self, live: LiveConfig, watchdog: Watchdog) -> None:
    """Takes the watchdog for the time before the first incarnation."""
    self._watchdog = watchdog
    self._start_up: Stretch | None = None
    self._saving = progress.take_saving_marker()
    self._sentinel = _start_sentinel(live)
    self._closed = threading.Event()
    self._pulse()  # The thread may not get to run before a hang.
    self._thread = threading.Thread(target=self._run, name="guard", daemon=True)
    self._thread.start()

  def time_start_up(self) -> None:
    """Times everything from now until an incarnation begins."""
    self._start_up = self._watchdog.begin(Task.START)

  def follow(self, watchdog: Watchdog) -> None:
    """Changes to the watchdog of a role, which times its own start-up."""
    self._end_start_up()
    self._watchdog = watchdog

  def close(self) -> None:
    """Ends the thread and the sentinel."""
    self._end_start_up()
    self._closed.set()
    self._thread.join()
    self._watchdog.note_activity(None)
    if self._sentinel is not None:
      self._sentinel.close()

  def _end_start_up(self) -> None:
    if self._start_up is not None:
      self._watchdog.end(self._start_up)
      self._start_up = None

  def _pulse(self) -> bool | None:
    if self._sentinel is None:
      return None
    idle_ns, active_ns = self._watchdog.find_frozen_deadlines()
    active_s = math.inf if active_ns is None else active_ns / SECOND_NS
    return self._sentinel.pulse(idle_ns / SECOND_NS, active_s)

  def _run(self) -> None:
    seen, was_saving, counts = 0, False, signs.counts
    while not self._closed.wait(self._watchdog.interval_ns / SECOND_NS):
      is_active = self._pulse()
      is_starting = self._watchdog.is_starting
      if is_active or (is_starting and signs.waits_for_filelock()):
        counts.own += 1
      before, seen = seen, counts.own + counts.island
      self._watchdog.note_activity(None if is_active is None else seen > before)
      if self._saving and self._watchdog.is_saving != was_saving:
        was_saving = not was_saving
        self._saving.update(was_saving)
    if self._saving and was_saving:
      self._saving.clear()


def _start_sentinel(live: LiveConfig) -> Sentinel | None:
  if not meter.is_available():
    return None
  try:
    return Sentinel(watchdog_lib.get_deadline_ns(live) / SECOND_NS)
  except OSError as error:
    logger.warning(
      "a hang at start-up or in native code will not end this process, because "
      "its sentinel could not be started: %s",
      error,
    )
    return None

"""Detects time in which this process did not run.

A process that was stopped, swapped out or migrated could not receive a reply.
That time must not count against the store's deadline.
"""

import time

_LATE_S = 1.0  # A wait that ends later than this was interrupted by a pause.


class Pauses:
  """For a thread that waits in short intervals, and asks after each one."""

  def __init__(self, *, since_s: float) -> None:
    """Takes the `time.monotonic` at which the deadline began."""
    self._asked_s = since_s

  def after_waiting(self, waited_s: float) -> float:
    """The seconds of pause since the last call, given the longest wait."""
    now_s = time.monotonic()
    late_s, self._asked_s = now_s - self._asked_s - waited_s, now_s
    return late_s if late_s > _LATE_S else 0.0

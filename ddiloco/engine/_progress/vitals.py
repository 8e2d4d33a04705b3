"""What a learner's heartbeat says about its own progress and checkpoints."""

from collections.abc import Callable
from typing import Any

from ddiloco.engine._progress.watchdog import Watchdog
from ddiloco.protocol.messages import Vitals

# Takes a state and its position; returns why it was not saved, if it was not.
Save = Callable[[Any, dict[str, Any]], str | None]
_ERROR_CHARACTERS = 300


class VitalsTracker:
  """Follows one incarnation's checkpoints, and asks its watchdog."""

  def __init__(self, watchdog: Watchdog, now_ns: Callable[[], int]) -> None:
    self._watchdog, self._now_ns = watchdog, now_ns
    self._saved_ns: int | None = None
    self._failures, self._error = 0, ""

  def track(self, save: Save | None) -> Save | None:
    """Returns a function that saves as `save` does, and notes the outcome."""
    if save is None:
      return None

    def save_and_note(state: Any, position: dict[str, Any]) -> str | None:
      begun_ns = self._now_ns()
      if error := save(state, position):
        self._failures += 1
        self._error = error[:_ERROR_CHARACTERS]
      else:
        self._saved_ns, self._failures, self._error = begun_ns, 0, ""
      return error

    return save_and_note

  def read(self) -> Vitals:
    """Returns the record for a heartbeat."""
    now_ns, saved_ns = self._now_ns(), self._saved_ns
    stall = self._watchdog.stall
    return Vitals(
      stall=stall.describe() if stall else "",
      checkpoint_age_ns=None if saved_ns is None else now_ns - saved_ns,
      checkpoint_failures=self._failures,
      checkpoint_error=self._error,
    )

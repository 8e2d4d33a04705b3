"""A deadline that progress resets, and that a suspension does not use up."""

import time

_GAP_MAX_S = 2.0  # A longer gap between two looks counts as only this long.


class Patience:
  """Measures the time without progress, for a caller that looks frequently."""

  def __init__(self) -> None:
    self._looked_s = time.monotonic()
    self._waited_s = 0.0

  def look(self, *, progressed: bool = False) -> float:
    """Returns the seconds for which the caller has run without progress."""
    now_s = time.monotonic()
    gap_s, self._looked_s = min(now_s - self._looked_s, _GAP_MAX_S), now_s
    self._waited_s = 0.0 if progressed else self._waited_s + gap_s
    return self._waited_s

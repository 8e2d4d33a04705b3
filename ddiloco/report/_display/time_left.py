"""Estimates the real time until a run ends, from the commits that were seen."""

import collections
from typing import NamedTuple

from ddiloco.config import StopConfig

# The speed is that of the later half of the time so far, within these bounds.
# So it soon forgets a slow start, and follows learners that join or leave.
_WINDOW_MIN_S, _WINDOW_MAX_S = 15.0, 900.0
_SAMPLES = 64  # in a window, at most
_SPAN_MIN_S = 2.0  # A shorter time says nothing about the speed.
# After this time and this many usual gaps without a commit, the end is unknown.
_STALL_MIN_S, _STALL_GAPS = 20.0, 5
_LEFT_MAX_S = 100 * 365 * 86400


class Position(NamedTuple):
  """How far a run is."""

  round: int
  tokens: int


class _Sample(NamedTuple):
  at_s: float
  position: Position


class Estimator:
  """Measures the speed between new commits, on the caller's clock.

  The commit that it sees first may be old, as in a resumed run. It does not
  count, and neither does the start-up time until the next one.
  """

  def __init__(self) -> None:
    self._seen: Position | None = None
    self._begun_s = 0.0
    self._samples = collections.deque[_Sample]()

  def note(self, position: Position, now_s: float) -> None:
    """Takes the newest commit's position, which need not have changed."""
    before, self._seen, samples = self._seen, position, self._samples
    if before is None or position.round == before.round:
      return
    if position.round < before.round:  # The run was replaced.
      samples.clear()
      return
    if not samples:
      self._begun_s = now_s
    half_s = (now_s - self._begun_s) / 2
    window_s = min(max(half_s, _WINDOW_MIN_S), _WINDOW_MAX_S)
    if len(samples) > 1:
      if samples[-1].at_s - samples[-2].at_s < window_s / _SAMPLES:
        samples.pop()
    samples.append(_Sample(now_s, position))
    while len(samples) > 2 and now_s - samples[0].at_s > window_s:
      samples.popleft()

  def estimate_s(self, stop: StopConfig, now_s: float) -> float | None:
    """Returns the seconds until the first limit; None if that is unknown."""
    if len(self._samples) < 2:
      return None
    first, last = self._samples[0], self._samples[-1]
    span_s, quiet_s = last.at_s - first.at_s, now_s - last.at_s
    gap_s = span_s / (len(self._samples) - 1)
    if span_s < _SPAN_MIN_S or quiet_s > max(_STALL_MIN_S, _STALL_GAPS * gap_s):
      return None
    limits = stop.rounds, stop.tokens
    estimates_s = [
      max(limit - done, 0) / (done - earlier) * span_s
      for limit, earlier, done in zip(
        limits, first.position, last.position, strict=True
      )
      if limit and done > earlier
    ]
    left_s = min(estimates_s, default=_LEFT_MAX_S)
    return left_s if left_s < _LEFT_MAX_S else None


def describe(left_s: float) -> str:
  """Returns a time left, no more exactly than an estimate deserves."""
  if left_s < 99.5:
    return f"{max(left_s, 1):.0f} s left"
  hours, minutes = divmod(round(left_s / 60), 60)
  if hours >= 48:
    days, hours = divmod(round(left_s / 3600), 24)
    return f"{days:,} d {hours} h left"
  return f"{hours} h {minutes} min left" if hours else f"{minutes} min left"

"""Lets polls back off while nothing happens, because buckets bill requests.

A poller is idle once nothing has changed for three times its usual wait, and
for at least 5 s. From then on it rests between two polls, for half of the time
for which it has been idle. Each poller has its own upper bound on that rest,
which is the latency that it adds after a long pause.

Heartbeats and the lease keep their intervals. These are the added delays:

- 1 s: The syncer finds the first update. A learner that cannot step without a
  commit sees it.
- half of the lease: A standby sees the last renewal of a syncer that goes
  silent while the run is idle. No rest outlasts a lease that it has seen.
- 4 s: The syncer notices a learner that joins or leaves, or a steering request.
  A process that has waited for over 30 s finds that the run has been created.
  An excluded learner, the evaluator or the status line sees a change.
- 8 s: A paused learner sees a commit, a peer's request for its state, or that
  it has been replaced. Its next step ends the wait at once.
- 25 s: A process notices that the exchange has been emptied.
"""

from ddiloco.types import SECOND_NS

REST_MAX_NS = 4 * SECOND_NS  # of most pollers
_BUSY_MIN_NS = 5 * SECOND_NS
_BUSY_WAITS = 3
_MEASURED_MAX_NS = 60 * SECOND_NS  # A longer wait was probably a pause.


class IdleMeter:
  """Measures for how long a value has stayed the same. Thread-safe."""

  def __init__(self) -> None:
    # The value, since when it is so, and how long the one before it lasted.
    self._last: tuple[object, int, int] | None = None

  def measure_rest_ns(
    self,
    now_ns: int,
    sign: object,
    usual_ns: int | None = None,
    most_ns: int = REST_MAX_NS,
  ) -> int:
    """Returns for how long to rest before the next poll; 0 unless idle.

    Args:
      now_ns: the time.
      sign: a value that changes whenever something happens.
      usual_ns: the time between two changes in a running run; by default, that
        between the last two.
      most_ns: the longest rest.
    """
    last = self._last
    if last is None or last[0] != sign:
      self._last = sign, now_ns, now_ns - last[1] if last else 0
      return 0
    if usual_ns is None:
      usual_ns = min(last[2], _MEASURED_MAX_NS)
    idle_ns = now_ns - last[1] - max(_BUSY_MIN_NS, _BUSY_WAITS * usual_ns)
    return max(min(idle_ns // 2, most_ns), 0)

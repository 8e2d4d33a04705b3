"""Decides when a syncer's next commit is overdue, and says why."""

from typing import NamedTuple

from ddiloco.config import Config
from ddiloco.engine._progress import watchdog
from ddiloco.protocol import _blockages, status
from ddiloco.protocol.messages import Refused
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.syncer_types import SyncerState
from ddiloco.types import SECOND_NS

_NO_QUORUM_NS = 10 * SECOND_NS  # without a commit, if learners are missing
_LEAST_NS = 30 * SECOND_NS  # the same, if enough of them are there
_ROUND_TIMES = 5  # that may pass without a commit
_REASON_CHARACTERS = 4000  # It is part of the lease, whose size is limited.
_REJECTED_MAX = 64  # So are these.


class Silence(NamedTuple):
  """The time since a syncer last saw a commit."""

  round: int = 0
  quiet_ns: int = 0  # at most the age of the syncer's incarnation
  overdue: str = ""  # what the next round waits for, if it takes too long


class SilenceMeter:
  """Measures the time between commits, on one syncer's clock."""

  def __init__(self, config: Config, rules: Rules, step_ns: int) -> None:
    """Takes the step time in the commit that the syncer starts from, or 0."""
    self._rules, self._planned = rules, config.learners.count
    self._least_ns = min(_LEAST_NS, watchdog.get_deadline_ns(config.live))
    self._start_up_ns = watchdog.get_unmeasured_deadline_ns(config.live)
    self._step_ns = step_ns
    self._round: int | None = None
    self._has_advanced = False
    self._seen_ns = 0  # when that round was first seen to be committed
    self._ready_ns = 0  # since when no learner's start-up explains the wait

  def look(self, state: SyncerState, now_ns: int) -> Silence:
    """Returns the silence now. It is as exact as looks are frequent."""
    if state.committed != self._round:
      self._has_advanced = self._round is not None
      self._round, self._seen_ns = state.committed, now_ns
      self._ready_ns = now_ns
    quiet_ns, rules = max(now_ns - self._seen_ns, 0), self._rules
    if not self._is_overdue(state, now_ns):
      return Silence(state.committed, quiet_ns)
    why = status.waiting_for(state, now_ns, rules, self._planned)
    return Silence(state.committed, quiet_ns, why[:_REASON_CHARACTERS])

  def _is_overdue(self, state: SyncerState, now_ns: int) -> bool:
    rules, quiet_ns = self._rules, now_ns - self._seen_ns
    views = state.live_views(now_ns, rules)
    stepping = [view for view in views if view.beat or view.steps]
    self._step_ns = max((x.step_ns for x in views), default=0) or self._step_ns
    if not status.enough(state, now_ns, rules):
      self._ready_ns = now_ns
      # Learners that are started together with a syncer take a while to join.
      return quiet_ns >= (
        _NO_QUORUM_NS if self._has_advanced else 2 * _LEAST_NS
      )
    if len(stepping) < rules.quorum_min or not self._step_ns:
      # They compile, or no update has told how long a step takes.
      self._ready_ns = now_ns
      return quiet_ns >= self._start_up_ns
    fetch_ns = max((view.fetch_ns for view in views), default=0)
    return now_ns - self._ready_ns >= self._allow_ns(state, fetch_ns)

  def _allow_ns(self, state: SyncerState, fetch_ns: int) -> int:
    """Returns how long the next commit may take while learners are stepping."""
    schedule, committed = self._rules.schedule, state.committed
    t, closing = state.get_rounds(self._rules).find_next(), state.course.closing
    steps = t - committed + schedule.overlap
    step_ns = max(self._step_ns, state.pace.scale(committed, self._step_ns))
    round_ns = steps * step_ns + state.xi_sync_ns + fetch_ns
    allowed_ns = max(self._least_ns, _ROUND_TIMES * round_ns)
    if closing is None or t <= closing.after:
      return allowed_ns
    # A closing round waits for the learners' last steps, and for a dead one.
    last_steps = closing.until - committed if committed <= closing.after else 0
    last_steps_ns = 3 * last_steps * step_ns
    return allowed_ns + last_steps_ns + self._rules.dead_after_ns


def list_rejected(
  state: SyncerState | None, rules: Rules
) -> tuple[int, tuple[Refused, ...]]:
  """Returns the next round and the rejections that it has, for the lease.

  These are the newest of each learner that the round lacks. If there are none,
  the round is 0.
  """
  view = state and state.round_view(state.get_rounds(rules).find_next())
  if not view:
    return 0, ()
  accepted = {x.id.learner for x in view.answers if x.checked_ns or x.scales}
  newest = {
    x.learner: x
    for x in view.refused
    if x.reason in _blockages.REJECTIONS and x.learner not in accepted
  }
  return view.round if newest else 0, tuple(newest.values())[-_REJECTED_MAX:]

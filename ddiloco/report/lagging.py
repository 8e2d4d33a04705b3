"""Finds learners that have stopped following the run.

A learner may train on after it has stopped reading the run's commits. Such a
learner's heartbeat stays at one round, more than two intervals behind the run,
for `live.dead_after_s` and for several of its own steps. So a learner that
catches up is not named, and neither is one that is slow, paused or dead.
"""

from typing import NamedTuple

from ddiloco.protocol import numbering
from ddiloco.protocol.messages import Member

_INTERVALS = 2
_STEPS_MIN = 3


def describe_lag(
  member: Member, newest: int, warmup: numbering.Warmup = ()
) -> str:
  """Returns the warning about a learner that has stopped following the run."""
  seen, newest = (
    numbering.count_rounds(warmup, t) for t in (member.seen, newest)
  )
  return (
    f"learner {member.learner} has stopped following the run: it trained on at "
    f"round {seen:,} while the run reached round {newest:,}, so its "
    f"work is not merged. See the log of process {member.pid} on "
    f"{member.host}, and restart it"
  )


class _Lag(NamedTuple):
  """The first and the last heartbeat that were far behind, at one round."""

  first: Member
  first_s: float
  last: Member
  last_s: float

  def has_lasted(self, patience_s: float) -> bool:
    steps = self.last.steps - self.first.steps
    return steps >= _STEPS_MIN and self.last_s - self.first_s >= patience_s


class LagTracker:
  """Follows the heartbeats of a running run, on an onlooker's clock."""

  def __init__(self) -> None:
    self._lags: dict[int, _Lag] = {}

  def note(self, member: Member, lag: int, interval: int, now_s: float) -> None:
    """Takes a new heartbeat, whose round is `lag` behind the run's."""
    before = self._lags.pop(member.learner, None)
    if lag <= _INTERVALS * interval or not member.steps:
      return
    if before is None or _locate(before.first) != _locate(member):
      before = _Lag(member, now_s, member, now_s)
    self._lags[member.learner] = before._replace(last=member, last_s=now_s)

  def list_behind(self, patience_s: float) -> list[int]:
    """Returns the learners that have stayed far behind for so long."""
    return sorted(m for m, x in self._lags.items() if x.has_lasted(patience_s))

  def list_undecided(self, patience_s: float) -> list[int]:
    """Returns the learners that are far behind, but may yet catch up."""
    return sorted(self._lags.keys() - self.list_behind(patience_s))


def _locate(member: Member) -> tuple[int, int]:
  return member.incarnation, member.seen

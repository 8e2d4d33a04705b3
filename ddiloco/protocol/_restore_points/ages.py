"""Spaces restore points by age.

Ages are in training time: the sum of the global steps' times, as commits
announce them. So no clocks are compared, and a run that was stopped for a week
still has the points from before.

Each age divides the run into periods of that length. The first point of the
current period and that of the one before are kept. One of these two is at least
as old as the age, and less than twice as old.
"""

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ddiloco.config import SnapshotConfig, seconds_to_ns
from ddiloco.protocol._interval import pace
from ddiloco.protocol._steering import course
from ddiloco.protocol.messages import Commit, Genesis

_HOUR_S = 3600
_KEPT_FOR_EACH_AGE = 2


def of_config(options: SnapshotConfig) -> tuple[int, ...]:
  """Returns the ages in ns, ascending; none if restore points are off."""
  ages = {seconds_to_ns(hours * _HOUR_S) for hours in options.restore_hours}
  return tuple(sorted(ages - {0}))


def of_run(options: SnapshotConfig, genesis: Genesis) -> tuple[int, ...]:
  """Like `of_config`, but a run of an earlier release has none by default."""
  known = "restore_hours" in json.loads(genesis.config).get("snapshot", {})
  is_default = options.restore_hours == SnapshotConfig().restore_hours
  return () if is_default and not known else of_config(options)


def compute_trained_ns(
  points: Mapping[int, int], first_round: int, commit: Commit
) -> int:
  """Returns the training time at a commit.

  `points` has known training times, by round. The rounds since the newest of
  them are assumed to have had the commit's pace.
  """
  t = max(points, default=first_round)
  since = pace.read(course.of(commit), t, commit.throttle or None)
  return points.get(t, 0) + since.measure(t, commit.round, commit.step_ns)


def is_due(
  points: Mapping[int, int], trained_ns: int, ages: Sequence[int]
) -> bool:
  """Whether a period of the smallest age has begun since the newest point."""
  return trained_ns // ages[0] > max(points.values(), default=0) // ages[0]


def choose_kept(points: Mapping[int, int], ages: Sequence[int]) -> set[int]:
  """Returns the rounds of the points to keep."""
  kept: set[int] = set()
  for age in ages:
    firsts: dict[int, int] = {}
    for t in sorted(points):
      firsts.setdefault(points[t] // age, t)
    kept.update(sorted(firsts.values())[-_KEPT_FOR_EACH_AGE:])
  return kept


class Cost(NamedTuple):
  """What a run's restore points take. None of it crosses an island's link."""

  taken: int
  held: int  # the most in the exchange at once, with the one being written
  held_bytes: int
  moved_bytes: int  # by the syncer, which reads each point back
  every_s: float


def estimate_cost(
  options: SnapshotConfig, state_bytes: int, training_s: float
) -> Cost | None:
  """Returns the cost for a run, or None if it takes no restore point.

  `state_bytes` is the size of the parameters in f32 and the outer state.
  """
  ages = of_config(options)
  taken = seconds_to_ns(training_s) // ages[0] if ages else 0
  if not taken:
    return None
  held = min(taken, _KEPT_FOR_EACH_AGE * len(ages) + 1)
  every_s = ages[0] / seconds_to_ns(1)
  return Cost(taken, held, held * state_bytes, 2 * taken * state_bytes, every_s)

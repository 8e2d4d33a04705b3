"""Measures a run's real H, and says why it differs from the configured one."""

import itertools
import math
from collections.abc import Iterator

import numpy as np

from ddiloco.config import _steerable
from ddiloco.protocol._interval import pace
from ddiloco.protocol._pacing import wording
from ddiloco.protocol._steering import course
from ddiloco.report.lives import LearnerLife
from ddiloco.report.run import Run
from ddiloco.types import Status


def measure(run: Run) -> int | None:
  """Returns the median steps that the busiest learner took in an interval.

  The warm-up counts only if the run has no whole interval after it. The result
  is None if no learner has trained through a whole interval at all.
  """
  log = _find_busiest(run)
  if log is None:
    return None
  starts, steps = _list_intervals(run, log)
  if (settled := starts >= _find_warmup_end(run)).any():
    steps = steps[settled]
  return round(float(np.median(steps))) if len(steps) else None


def _list_intervals(
  run: Run, log: LearnerLife
) -> tuple[np.ndarray, np.ndarray]:
  """Returns the global steps that begin an interval, and the steps in each."""
  starts, begins = np.unique(log.seen, return_index=True)
  ends = np.searchsorted(log.seen, starts + run.config.sync.interval_steps)
  # The incarnation has joined at some point between two commits.
  is_whole = (ends < len(log.seen)) & (begins > 0)
  return starts[is_whole], (ends - begins)[is_whole]


def _find_warmup_end(run: Run) -> float:
  """Returns the last global step with a lowered H; 0 if there is none."""
  if not (warmup := run.course.warmup):
    return 0
  after, interval = warmup[-1]
  return after if interval == warmup[0][1] else math.inf


def find_cause(run: Run) -> str | None:
  """Returns what has stretched H, or None if it is as configured."""
  log, real = _find_busiest(run), measure(run)
  if log is None or real is None or not log.throttles:
    return None
  if not wording.is_stretched(real, _get_configured(run)):
    return None
  return log.throttles.most_common(1)[0][0]


def summarise(run: Run) -> dict[str, int | str | None]:
  """Returns the keys of summary.json."""
  return {"interval_steps": measure(run), "throttled_because": find_cause(run)}


def describe(run: Run) -> Iterator[str]:
  """Yields a sentence if the network has stretched H."""
  if cause := find_cause(run):
    yield (
      f"Each fragment was merged every {measure(run):,} steps instead of every "
      f"{_get_configured(run):,}, because {cause}. Fewer merges usually raise "
      "the loss, even if all tokens are merged."
    )


def list_warnings(run: Run) -> list[str]:
  """Returns what a stretched H has done to the run's limits and schedules."""
  real = measure(run)
  if real is None or find_cause(run) is None:
    return []
  config = _steerable.with_values(
    run.config, course.settings(run.course.changes)
  )
  merges = None
  if run.status is Status.COMPLETED:
    merges = run.verdicts.committed // config.sync.interval_steps
  return wording.list_consequences(config, real, _get_configured(run), merges)


def _get_configured(run: Run) -> int:
  first = run.config.sync.interval_steps
  return pace.find_newest_interval(run.course.changes, first)


def _find_busiest(run: Run) -> LearnerLife | None:
  """An incarnation that has missed most commits knows nothing of their pace."""
  logs = list(itertools.chain(*run.learners.values()))
  most = max((len(log.counted) for log in logs), default=0)
  following = (log for log in logs if 2 * len(log.counted) >= most)
  return max(following, key=lambda log: log.steps, default=None)

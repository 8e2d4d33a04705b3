"""The status of a run, as the headline of its report gives it."""

from ddiloco.report.run import Run
from ddiloco.types import Status

_TITLES = {
  Status.COMPLETED: "Completed",
  Status.STOPPED: "Not completed (stopped)",
  Status.RUNNING: "Running",
  Status.FAILED: "Failed",
}


def is_endless(run: Run) -> bool:
  """Whether a run is incomplete only because it has no limit to reach."""
  stop = run.config.stop
  return run.status is Status.STOPPED and not (stop.rounds or stop.tokens)


def describe(run: Run) -> str:
  """The status in a few words."""
  if is_endless(run):
    return "Stopped" if _all_stopped(run) else "So far"
  return _TITLES[run.status]


def _all_stopped(run: Run) -> bool:
  """Whether every learner has ended its newest start in good order."""
  newest = [logs[-1] for logs in run.learners.values() if logs]
  return bool(newest) and all(log.stopped for log in newest)

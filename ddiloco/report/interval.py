"""Measures a run's real H, and says why it differs from the configured one."""

import itertools
import math
from collections.abc import Iterator

import numpy as np

from ddiloco.config import steerable
from ddiloco.config.types import Status
from ddiloco.protocol import course, pace, timing
from ddiloco.report import charts, numbering
from ddiloco.report.lives import LearnerLife
from ddiloco.report.run import Run

_POINTS_MAX = 300  # of a curve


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
  if run.course.warmup and (closing := run.course.closing):
    # They have no steps, and may be most of what follows a warm-up.
    is_whole &= starts + run.config.sync.interval_steps <= closing.after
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
  if not timing.is_stretched(real, _get_configured(run)):
    return None
  return log.throttles.most_common(1)[0][0]


def summarise(run: Run) -> dict[str, int | str | None]:
  """Returns the keys of summary.json."""
  return {"interval_steps": measure(run), "throttled_because": find_cause(run)}


def describe(run: Run) -> Iterator[str]:
  """Yields a sentence each if H has warmed up, or the network stretched it."""
  yield from _describe_warmup(run)
  if cause := find_cause(run):
    yield (
      f"Each fragment was merged every {measure(run):,} steps instead of every "
      f"{_get_configured(run):,}, because {cause}. Fewer merges usually raise "
      "the loss, even if all tokens are merged."
    )


def _describe_warmup(run: Run) -> Iterator[str]:
  newest, first = run.verdicts.committed, run.config.sync.interval_steps
  begun = [h for after, h in run.course.warmup or () if after < newest]
  if min(begun, default=first) == first:
    return
  if (end := _find_warmup_end(run)) >= newest:
    yield f"H was still warming up, from {min(begun):,} to {first:,}."
    return
  last = numbering.count_rounds(run.course, int(end))
  text = f"H warmed up from {min(begun):,} to {first:,} by round {last:,}"
  if added := round((end - last) / first):
    text += (
      f", which added {added:,} merge{'s' * (added != 1)} of each fragment"
    )
  yield f"{text}."


def make_sections(run: Run) -> Iterator[tuple[str, str, charts.Figure]]:
  """Yields the heading, text and chart of the real H, if it has warmed up."""
  if not run.course.warmup:
    return
  traces = [_plot_learner(run, m) for m in sorted(run.learners)]
  traces = [*(x for x in traces if x["x"]), _plot_plan(run)]
  yield (
    "Steps between merges (H)",
    "The steps that each learner took from one merge of a fragment to the "
    "next. A model changes fastest at the start, so the run merges more often "
    "then, as far as its links and hosts allow (sync.warmup_steps).",
    charts.figure(traces, "round", "steps", yaxis={"rangemode": "tozero"}),
  )


def _plot_learner(run: Run, learner: int) -> charts.Trace:
  x: list[float | None] = []
  y: list[float | None] = []
  logs, first = run.learners[learner], run.config.sync.interval_steps
  for log in logs:
    starts, steps = _list_intervals(run, log)
    if len(starts):
      middles = numbering.measure(run.course, starts + first // 2)
      bins = max(_POINTS_MAX // len(logs), 1)
      x += [*charts.binned(middles.tolist(), bins), None]
      y += [*charts.binned(steps.tolist(), bins), None]
  colour = charts.learner_colour(learner)
  return charts.line(f"learner {learner}", x, y, colour, width=1.2, opacity=0.8)


def _plot_plan(run: Run) -> charts.Trace:
  """Returns the H that the commits have announced, as a staircase."""
  steps = list(run.syncer.rounds) or [0]
  plan, first = pace.read(run.course, 0), run.config.sync.interval_steps
  inside = (x.after for x in plan.stretches if steps[0] < x.after < steps[-1])
  corners = [steps[0], *inside, steps[-1]]
  x = numbering.count_all(run.course, corners).tolist()
  y = [
    plan.find_warmup_interval(t) or plan.find_interval(t, first)
    for t in corners
  ]
  trace = charts.line("planned", x, y, charts.BLACK, dash="dot")
  trace["line"]["shape"] = "hv"
  return trace


def list_warnings(run: Run) -> list[str]:
  """Returns what a stretched H has done to the run, and the cores it needed."""
  real = measure(run)
  if real is None or find_cause(run) is None:
    return []
  config = steerable.with_values(
    run.config, course.settings(run.course.changes)
  )
  merges = None
  if run.status is Status.COMPLETED:
    merges = run.verdicts.committed // config.sync.interval_steps
  found = timing.list_consequences(config, real, _get_configured(run), merges)
  return [run.shortage, *found] if run.shortage else found


def _get_configured(run: Run) -> int:
  first = run.config.sync.interval_steps
  return pace.find_newest_interval(run.course.changes, first)


def _find_busiest(run: Run) -> LearnerLife | None:
  """An incarnation that has missed most commits knows nothing of their pace."""
  logs = list(itertools.chain(*run.learners.values()))
  most = max((len(log.counted) for log in logs), default=0)
  following = (log for log in logs if 2 * len(log.counted) >= most)
  return max(following, key=lambda log: log.steps, default=None)

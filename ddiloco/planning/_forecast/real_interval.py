"""Predicts the real H, by giving the syncer's own rule the predicted times.

All islands of a plan have the same link, so they all need the same pace.

The costs, the time between evaluations and the merges in a token budget follow
from the real H.

With `sync.wait=exact` or `sync.apply=own`, H stays as configured and learners
wait instead. The plan suggests no schedule for these, and warns if tau does not
cover a round. The duration of the run leaves out that waiting.
"""

import statistics
from typing import NamedTuple

from ddiloco.config import seconds_to_ns
from ddiloco.planning._forecast import route
from ddiloco.planning._forecast.stages import Round, count_at_once, is_paced
from ddiloco.planning.plan import Setting
from ddiloco.protocol._pacing import throttle
from ddiloco.protocol.messages import Timing
from ddiloco.protocol.rules import rules_without_run
from ddiloco.types import SECOND_NS


class Pace(NamedTuple):
  """The steady state of a run."""

  cycle_s: float  # between two versions of a fragment
  real_interval_steps: float  # of the fastest island in that time
  sync_s: float  # from sending an update to having the new version


def predict(setting: Setting, busiest_s: float) -> Pace:
  """Returns a run's pace.

  Args:
    setting: The run.
    busiest_s: How long the busiest link or syncer works in each interval.
  """
  sync, mean = setting.config.sync, _average(setting)
  interval, step_s = sync.interval_steps, setting.step_s
  if not is_paced(sync):
    # Learners wait for the part of each round that tau steps do not cover.
    waits = len(setting.rounds) / count_at_once(sync, len(setting.rounds))
    waiting_s = max(mean.total_s - sync.overlap_steps * step_s, 0.0)
    cycle_s = interval * step_s + waits * waiting_s
    return Pace(max(cycle_s, busiest_s), interval, mean.total_s)
  syncer = throttle.SyncerTiming(
    seconds_to_ns(mean.closed_s), seconds_to_ns(mean.commit_s)
  )
  pace_s, sync_s = max(_ask_rule(setting, syncer), step_s), mean.total_s
  if busiest_s > interval * pace_s:
    # A queue grows until the rule, which sees its delay, gives it enough time.
    pace_s = busiest_s / interval
    rules = rules_without_run(setting.config)
    sync_s = pace_s * throttle.count_allowed_tenths(rules) / 10
  return Pace(interval * pace_s, interval * (pace_s / step_s), sync_s)


def compute_least_interval(setting: Setting) -> float:
  """Returns the real H that the rule asks for with any number of shards."""
  pace_s = _ask_rule(setting, throttle.SyncerTiming(0, 0))
  return setting.config.sync.interval_steps * pace_s / setting.step_s


def _ask_rule(setting: Setting, syncer: throttle.SyncerTiming) -> float:
  """Returns the least seconds of a global step."""
  mean = _average(setting)
  link_rate = route.of_island(setting.config, setting.assumed).link_rate
  timing = Timing(
    upload_ns=seconds_to_ns(mean.upload_s),
    trip_ns=seconds_to_ns(mean.total_s - mean.download_s),
    download_ns=seconds_to_ns(mean.download_s),
    # A run begins at the configured H, and a learner remembers a full uplink.
    crowded=mean.up_bytes / link_rate > setting.exchange.between_s,
  )
  rules = rules_without_run(setting.config)
  need = throttle.compute_need(timing, syncer, rules, len(setting.rounds))
  return need.step_ns / SECOND_NS


def _average(setting: Setting) -> Round:
  return Round._make(map(statistics.fmean, zip(*setting.rounds, strict=True)))

"""Predicts what the warm-up of H adds to a run's traffic and costs, once.

Each of its stages is the same run with shorter global steps. A stage is left
out if its rounds would need a throttle, or leave too little of a link idle. The
learners' pauses to encode and apply fragments may prevent further stages, which
the plan cannot know.
"""

import collections
import dataclasses
import functools

from ddiloco.config import Config, _sources
from ddiloco.config._sources import Source
from ddiloco.planning._forecast import costs, stages
from ddiloco.planning._forecast.formulas import Run
from ddiloco.planning.assumptions import Prices
from ddiloco.planning.forecast import Forecast
from ddiloco.planning.plan import Setting
from ddiloco.protocol._steering import warmup
from ddiloco.protocol.rules import make_rules

_DAY_S = 86_400.0
_SAMPLES = 480  # of the run's age


@dataclasses.dataclass(frozen=True)
class Extra:
  """What the warm-up adds to a run."""

  lowest_interval: int
  merges: float  # of each fragment
  bytes: int  # that all islands upload and download
  requests: int
  usd: float


@dataclasses.dataclass(frozen=True)
class _Stage(Setting):
  """A setting during the warm-up; its step times are those of global steps."""

  _warmup_interval: int = 0


def predict(
  setting: Setting, forecast: Forecast, prices: Prices
) -> Extra | None:
  """Returns what the warm-up adds; None if the run will not lower its H."""
  if not _is_on(setting.config) or len(setting.islands) < 2:
    return None
  if not (spans_s := _list_stages(setting)):
    return None
  first, sizes = setting.config.sync.interval_steps, Run(setting).sizes
  usual = costs.per_day(setting, forecast, prices)
  merges = requests = usd = 0.0
  for interval, span_s in spans_s.items():
    merges += span_s / setting.step_s * (1 / interval - 1 / first)
    paid = costs.per_day(_make_stage(setting, interval), forecast, prices)
    added = paid.writes + paid.reads - usual.writes - usual.reads
    requests += added * span_s / _DAY_S
    usd += (paid.total_usd - usual.total_usd) * span_s / _DAY_S
  moved = len(setting.islands) * (sum(sizes.answer) + sum(sizes.step))
  return Extra(
    min(spans_s), merges, round(merges * moved), round(requests), usd
  )


def _is_on(config: Config) -> bool:
  """A run that is started with a suggested H loses a default warm-up."""
  source = _sources.decode(config.sources).get("sync.warmup_steps")
  has_own_h = config.sync.interval_steps != Config().sync.interval_steps
  is_lost = has_own_h and source in (Source.LOOP, Source.RECIPE)
  return config.sync.warmup_steps > 0 and not is_lost


def _list_stages(setting: Setting) -> dict[int, float]:
  """Returns the seconds that the run spends at each lowered H."""
  config, islands = setting.config, setting.islands
  first, steps = config.sync.interval_steps, config.sync.warmup_steps
  answers = tuple(Run(setting).sizes.answer)
  rules = make_rules(config, run_id="", layout="", answer_bytes=answers)
  batch = sum(x.batch for x in islands)
  age_s = batch / sum(x.batch / x.step_s for x in islands)  # of one step
  ends = [float(steps)]
  if config.stop.tokens:
    ends.append(config.stop.tokens / (batch * config.data.sequence_length))
  if config.stop.rounds:  # The configured H returns two intervals earlier.
    ends.append((config.stop.rounds - 2 * first) * setting.step_s / age_s)
  stride = max(min(ends), 0) / _SAMPLES
  can_spare = functools.cache(functools.partial(_can_spare, setting))
  spans_s: dict[int, float] = collections.defaultdict(float)
  lead = 0.0
  for i in range(_SAMPLES if stride else 0):
    target = warmup.compute_interval(int((i + 0.5) * stride), rules)
    interval = next(filter(can_spare, range(target, first)), first)
    if interval < first and 100 * lead < warmup.LEAD_MAX_PERCENT * steps:
      spans_s[interval] += stride * age_s
      lead += stride * age_s / setting.step_s * (first / interval - 1)
  return spans_s


def _make_stage(setting: Setting, interval: int) -> Setting:
  share = interval / setting.config.sync.interval_steps
  islands = [x._replace(step_s=x.step_s * share) for x in setting.islands]
  same = setting.config, setting.model, islands, setting.assumed, setting.shapes
  return _Stage(*same, interval)


def _can_spare(setting: Setting, interval: int) -> bool:
  """Whether the links and the syncer allow this H."""
  sync = setting.config.sync
  if not stages.is_paced(sync):
    return True  # These learners wait for every commit anyway.
  stage = _make_stage(setting, interval)
  needed_s = max(
    warmup.LINK_HEADROOM_PERCENT / 100 * sum(x.upload_s for x in stage.rounds),
    warmup.STEPS_LEAST * max(x.step_s for x in setting.islands),
  )
  is_throttled = Run(stage).pace.real_interval_steps > sync.interval_steps
  return needed_s <= interval * setting.step_s and not is_throttled

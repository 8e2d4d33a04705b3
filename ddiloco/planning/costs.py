"""Estimates what a run costs, or says why a setting cannot work.

The estimates cover the exchange and the checkpoints per day on an object store,
the exchange's size, the restore points, and the held-out evaluations. The price
of accelerators, of the syncer's machine and of live objects is left out.

The warm-up of H adds to the traffic and the costs once. Each of its stages is
the same run with shorter global steps, and with the four bits that asym2 takes
at first. A stage is left out if its rounds would need a throttle, or leave too
little of a link idle. The learners' pauses to encode and apply fragments may
prevent further stages, which the plan cannot know.

The default prices were read on 2026-12-26 from undated copies of Google's
pricing examples and its page on soft delete, so check them before you set a
budget. Soft-deleted objects are assumed to be billed as storage. The price of
egress is typical within a continent, and not confirmed in Google's list; other
continents cost more.

  https://cloud.google.com/storage/pricing-examples
  https://cloud.google.com/storage/docs/soft-delete
"""

import bisect
import collections
import dataclasses
import functools
import math
import statistics
from collections.abc import Callable, Iterator, Mapping

from ddiloco.config import Config, ConfigError, codecs, derived, seconds_to_ns
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import model_size
from ddiloco.engine.actor import SELDOM_NS
from ddiloco.engine.sizes import Sizes
from ddiloco.planning import forecast
from ddiloco.planning import rounds as rounds_lib
from ddiloco.planning.assumptions import Prices
from ddiloco.planning.forecast import Checkpoints, Forecast, Run
from ddiloco.planning.plan import Setting
from ddiloco.protocol import course, restore_points
from ddiloco.protocol.evaluation import PERCENT_MAX
from ddiloco.protocol.rules import make_rules
from ddiloco.report.formats import columns, count, duration, percent, size

_DAY_S = 86_400.0
_MONTH_DAYS = 30
_GIB = 2**30
_REQUESTS = 1_000  # that a price is for
# The syncer's event log, the commit and its copy, and emptying an old commit.
_ROUND_WRITES = 4
_ROUND_LISTINGS = 2  # to delete old updates and versions; as many for any parts
_ROUND_POLLS = 8  # for updates; see `engine.syncer.inbox`
_PREFETCHING_POLLS = 2  # the same, if the syncer reads them by their keys
_SPARED_FLUSHES = 8  # periodic ones, after each round of a role that prefetches


@dataclasses.dataclass(frozen=True)
class Costs:
  """Amounts and dollars per day, without failures."""

  writes: int  # and listings
  reads: int
  egress_bytes: int
  deleted_bytes: int
  requests_usd: float
  egress_usd: float
  soft_delete_usd: float  # once the bucket holds all the days that it bills
  total_usd: float


def per_day(setting: Setting, forecast: Forecast, prices: Prices) -> Costs:
  """The daily costs of a setting that has this forecast."""
  run = Run(setting)
  cycles = _DAY_S / run.cycle_s()
  writes, reads = _requests_per_cycle(run)
  writes_per_s, reads_per_s = _requests_per_second(run)
  writes = writes * cycles + writes_per_s * _DAY_S
  reads = reads * cycles + reads_per_s * _DAY_S
  deleted = sum(run.syncer_bytes()) * cycles
  remote = max(run.learners - prices.local_islands, 0)
  egress = remote * (sum(run.sizes.answer) + sum(run.sizes.step)) * cycles
  if remote and setting.assumed.is_syncer_on_island:
    egress += sum(run.syncer_bytes()) * cycles
  if saved := forecast.checkpoints:
    each = saved.bytes * _DAY_S / saved.interval_s
    egress += remote * each if saved.over_wan else 0.0
    deleted += run.learners * each if "://" in saved.where else 0.0
  requests_usd = writes * prices.write_usd + reads * prices.read_usd
  requests_usd /= _REQUESTS
  egress_usd = egress / _GIB * prices.egress_usd
  held_gib = deleted / _GIB * prices.soft_delete_days
  soft_delete_usd = held_gib * prices.storage_usd / _MONTH_DAYS
  return Costs(
    writes=round(writes),
    reads=round(reads),
    egress_bytes=round(egress),
    deleted_bytes=round(deleted),
    requests_usd=requests_usd,
    egress_usd=egress_usd,
    soft_delete_usd=soft_delete_usd,
    total_usd=math.fsum((requests_usd, egress_usd, soft_delete_usd)),
  )


def describe_price(outlook: "Outlook", days: float) -> str:
  """Says what the bucket costs in a run of so many days, and what lowers it."""
  if (paid := outlook.costs) is None:
    return ""
  text = f"${paid.total_usd:,.0f} a day"
  if days:
    once = outlook.warmup.usd if outlook.warmup else 0.0
    if first := outlook.four_bits:
      once += min(first.days, days) * (first.usd - paid.total_usd)
    text = f"${days * paid.total_usd + once:,.2f} for this run, or {text}"
  text += ". Most of it is in proportion to 1 / real H"
  if paid.soft_delete_usd:
    text += ", and soft delete can be turned off"
  return (
    f"{text}. Clouds charge more for downloads to machines outside them "
    "(--egress_usd), and a server of your own charges nothing"
  )


def _requests_per_cycle(run: Run) -> tuple[float, float]:
  """The writes and reads for one version of every fragment."""
  route = run.island

  def written(sizes: tuple[int, ...]) -> int:
    # A large value also takes a manifest, and a listing of earlier parts.
    return sum(route.parts(x) + 2 * route.is_split(x) for x in sizes)

  def read(sizes: tuple[int, ...]) -> int:
    return sum(route.parts(x) + route.is_split(x) for x in sizes)

  sizes, learners = run.sizes, run.learners
  updates = tuple(x.up_bytes for x in run.setting.rounds)
  rounds = len(updates)
  writes = written(sizes.params) / run.full_every
  writes += written(sizes.outer) / run.outer_every
  writes += written(sizes.step) if run.has_steps else 0
  writes += learners * (written(updates) + rounds)  # an event log before each
  listings: float = _ROUND_LISTINGS * (1 + route.is_split(max(sizes.params)))
  if not run.large and run.shards == 1:  # Old versions go a chain at a time.
    listings *= (1 + 1 / run.full_every) / 2
  writes += rounds * (_ROUND_WRITES + listings)
  reads: float = learners * (read(updates) + read(sizes.step))
  for x in run.setting.rounds:  # The syncer checks an enclosed event log.
    reads += learners * (x.island_reads + x.syncer_reads + bool(x.island_reads))
  return writes, reads + rounds * (learners + run.shards)  # and the commits


def _requests_per_second(run: Run) -> tuple[float, float]:
  """The writes and reads of polls, heartbeats, leases and idle event logs."""
  setting, live, shards = run.setting, run.config.live, run.shards
  learners = len(setting.islands)
  looks = seconds_to_ns(1.0) / SELDOM_NS  # at the members
  polls = 1 / (live.poll_max_s + run.syncer.trip_s)
  rounds = len(setting.rounds) / run.cycle_s()
  usual = statistics.median_low(setting.rounds)
  if usual.syncer_reads:
    polls = min(polls, _PREFETCHING_POLLS * rounds)
  elif rounds_lib.is_paced(run.config.sync):
    polls = min(polls, _ROUND_POLLS * rounds)

  def count_flushes(*, prefetches: bool) -> float:
    flushes = 1 / live.tape_flush_s
    return max(flushes - _SPARED_FLUSHES * rounds * prefetches, 0.0)

  syncer = polls + looks + 2 / live.lease_s
  syncer += count_flushes(prefetches=usual.syncer_reads > 0)
  learner = 2 / live.heartbeat_s
  learner += count_flushes(prefetches=usual.island_reads > 0)
  return shards * syncer + learners * learner, shards * looks * learners


@dataclasses.dataclass(frozen=True)
class StoreSize:
  """The largest size of a training run's exchange, in bytes."""

  peak: int
  each_learner: int  # what one learner adds to it


def estimate_store(
  config: Config, sizes: Sizes, learners: int, rounds: int
) -> StoreSize:
  """Returns the size for a run that has so many `rounds` in an interval.

  Snapshots, restore points, transfers between learners and the last weights of
  joined loops are left out, and so are records and event logs.
  """
  has_steps = config.codec.down != codecs.NONE
  every = config.codec.down_full_every if has_steps else 0
  state = sizes.model + sum(sizes.outer)
  open_steps = config.sync.overlap_steps + 1
  # The share of the model that is in open rounds. Their deletion takes as long.
  busy = max(open_steps / config.sync.interval_steps, 1 / rounds)
  if model_size.defers_state(config, sizes.model):
    # Fragments take turns, so their chains of steps have all lengths.
    shared = sizes.model + state + sum(sizes.step) * (3 * every + 1) / 2
    shared += max(sizes.params) + max(sizes.outer)  # one that is being written
    group = round(min(len(sizes.params), config.sync.interval_steps) / rounds)
    updates = _count_kept_updates(every, group) + 2 * busy
  else:
    shared = (2 + busy) * state + 2 * every * sum(sizes.step)
    updates = busy
  each_learner = round(updates * sum(sizes.answer))
  return StoreSize(round(shared) + learners * each_learner, each_learner)


def _count_kept_updates(every: int, group: int) -> float:
  """Returns the intervals until all of an update's fragments are stored."""
  return statistics.fmean(
    max((turn + i) % every for i in range(group)) for turn in range(every)
  )


_FORWARD_SHARE = 1 / 3  # of a train step's operations
_CORE_FLOPS = 5e10  # assumed for one CPU core, per second
_PROMPT_PASSES = 100  # one for each token that continues `eval.prompt`
_CORE_HOURS_MAX = 1
_QUICK_EVALUATION_S = 120  # So short a one may be skipped at times.


@dataclasses.dataclass(frozen=True)
class Cost:
  """The time of one evaluation."""

  where: str  # `eval.where`
  sequences: int
  seconds: float  # of the slowest island, or of one CPU core
  between_s: float  # two evaluations; 0: only at the start and end

  def __str__(self) -> str:
    text = f"{self.sequences} sequences take {_time(self.seconds)} on "
    if self.where == "cpu":
      text += f"one CPU core of {_CORE_FLOPS / 1e9:g} GFLOP/s"
    else:
      text += "the slowest island"
    if not self.between_s:
      return f"{text}, at the start and the end"
    text += f", every {self.between_s:.0f} s"
    if self.where == "cpu":
      return text
    return f"{text}: {self.seconds / self.between_s:.2%} of its time"


def estimate_evaluation(setting: Setting) -> Cost:
  """The cost of the config's evaluations on these islands."""
  options = setting.config.eval
  between_s = options.every_rounds * Run(setting).global_step_s()
  if options.where == "cpu":
    passes = options.sequences + _PROMPT_PASSES * bool(options.prompt)
    sample_s = setting.model.flops_per_sample / _CORE_FLOPS
    seconds = _FORWARD_SHARE * passes * sample_s
  else:
    seconds = _FORWARD_SHARE * max(
      max(options.sequences, x.batch_unit) * x.step_s / x.batch
      for x in setting.islands
    )
    if between_s:
      between_s = max(between_s, seconds * 100 / PERCENT_MAX)
  return Cost(options.where, options.sequences, seconds, between_s)


def explain_slow_evaluation(cost: Cost) -> str:
  """Why the CPU evaluator is too slow for the model; "" if it is not."""
  if cost.where != "cpu":
    return ""
  if (hours := cost.seconds / 3600) > _CORE_HOURS_MAX:
    return (
      f"one evaluation takes {hours:.3g} CPU core-hours, so the final loss may "
      "never be measured"
    )
  if cost.between_s and cost.seconds > max(cost.between_s, _QUICK_EVALUATION_S):
    return (
      f"one evaluation takes {_time(cost.seconds)} on a CPU core and one is "
      f"due every {_time(cost.between_s)}, so the evaluator cannot keep up"
    )
  return ""


def warn_of_evaluation(cost: Cost) -> Iterator[str]:
  """A warning if the CPU evaluator is too slow for the model."""
  if why := explain_slow_evaluation(cost):
    yield f"{why}. Set eval.where=islands"


def describe_restore_points(
  setting: Setting, days: float, prices: Prices
) -> str:
  """Returns a line about a run of so many days; "" if it takes no points.

  A run without a budget has 0 days, and is taken to last a month.
  """
  each = Run(setting).sizes.model
  training_s = (days or _MONTH_DAYS) * _DAY_S
  cost = restore_points.estimate_cost(setting.config.snapshot, each, training_s)
  if cost is None:
    return ""
  deleted = each * prices.soft_delete_days * _DAY_S / cost.every_s
  billed = min(cost.held_bytes + deleted, cost.taken * each)
  usd = billed / _GIB * prices.storage_usd / _MONTH_DAYS
  return (
    f"{size(each)} every {cost.every_s / 3600:g} h, none of it over the "
    f"islands' links; up to {size(cost.held_bytes)} kept, and ${usd:,.0f} more "
    "a day with soft delete"
  )


_SAMPLES = 480  # of the run's age


@dataclasses.dataclass(frozen=True)
class Extra:
  """What the warm-up adds to a run."""

  lowest_interval: int
  merges: float  # of each fragment
  bytes: int  # that all islands upload and download
  requests: int
  usd: float


def predict_warmup(
  setting: Setting, forecast: Forecast, prices: Prices
) -> Extra | None:
  """Returns what the warm-up adds; None if the run will not lower its H."""
  if not setting.config.sync.warmup_steps or len(setting.islands) < 2:
    return None
  setting = _widen_codecs(setting)
  if not (spans_s := _list_stages(setting)):
    return None
  first, sizes = setting.config.sync.interval_steps, Run(setting).sizes
  usual = per_day(setting, forecast, prices)
  merges = requests = usd = 0.0
  for interval, span_s in spans_s.items():
    merges += span_s / setting.step_s * (1 / interval - 1 / first)
    paid = per_day(_make_stage(setting, interval), forecast, prices)
    added = paid.writes + paid.reads - usual.writes - usual.reads
    requests += added * span_s / _DAY_S
    usd += (paid.total_usd - usual.total_usd) * span_s / _DAY_S
  moved = len(setting.islands) * (sum(sizes.answer) + sum(sizes.step))
  return Extra(
    min(spans_s), merges, round(merges * moved), round(requests), usd
  )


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
  can_spare = functools.partial(_can_spare, setting)
  lowest = course.compute_interval(0, rules)
  least = bisect.bisect_left(range(first), True, lo=lowest, key=can_spare)
  spans_s: dict[int, float] = collections.defaultdict(float)
  lead = 0.0
  for i in range(_SAMPLES if stride else 0):
    target = course.compute_interval(int((i + 0.5) * stride), rules)
    interval = max(target, least)
    if interval < first and 100 * lead < course.LEAD_MAX_PERCENT * steps:
      spans_s[interval] += stride * age_s
      lead += stride * age_s / setting.step_s * (first / interval - 1)
  return spans_s


def _make_stage(setting: Setting, interval: int) -> Setting:
  share = interval / setting.config.sync.interval_steps
  islands = [x._replace(step_s=x.step_s * share) for x in setting.islands]
  return dataclasses.replace(setting, islands=islands, warmup_interval=interval)


def _can_spare(setting: Setting, interval: int) -> bool:
  """Whether the links and the syncer allow this H."""
  sync = setting.config.sync
  if not rounds_lib.is_paced(sync):
    return True  # These learners wait for every commit anyway.
  stage = _make_stage(setting, interval)
  needed_s = max(
    course.LINK_HEADROOM_PERCENT / 100 * sum(x.upload_s for x in stage.rounds),
    course.STEPS_LEAST * max(x.step_s for x in setting.islands),
  )
  is_throttled = Run(stage).pace.real_interval_steps > sync.interval_steps
  return needed_s <= interval * setting.step_s and not is_throttled


def _widen_codecs(setting: Setting) -> Setting:
  config = derived.widen_codecs(setting.config)
  return dataclasses.replace(setting, config=config)


@dataclasses.dataclass(frozen=True)
class FourBits:
  """The first part of a run, in which asym2 takes four bits."""

  days: float
  real_interval_steps: float
  usd: float  # a day


def _predict_four_bits(wide: Setting, prices: Prices) -> FourBits:
  made = forecast.make_forecast(wide)
  real = made.real_interval_steps
  days = wide.config.codec.warmup_merges * real * wide.step_s / _DAY_S
  return FourBits(days, real, per_day(wide, made, prices).total_usd)


_PACE_MIN = 0.95  # rounds per step, below which the plan warns
_MERGED_MIN = 0.8  # the same for the share of tokens that is merged


@dataclasses.dataclass(frozen=True)
class Outlook:
  """Either a forecast with its costs, or a refusal."""

  forecast: Forecast | None
  costs: Costs | None
  refusal: str = ""
  store: StoreSize | None = None
  warmup: Extra | None = None  # None: the run will not lower its H
  four_bits: FourBits | None = None  # None: the codecs have no warm-up


def make_outlook(setting: Setting, prices: Prices) -> Outlook:
  """The outlook of a setting."""
  wide, four_bits = _widen_codecs(setting), None
  try:
    made = forecast.make_forecast(setting)
    if wide.config != setting.config:
      four_bits = _predict_four_bits(wide, prices)
  except ConfigError as error:
    return Outlook(None, None, str(error))
  paid = per_day(setting, made, prices)
  store = estimate_store(
    setting.config,
    Run(wide).sizes,
    len(setting.islands),
    len(setting.rounds),
  )
  warmup = predict_warmup(setting, made, prices)
  return Outlook(made, paid, store=store, warmup=warmup, four_bits=four_bits)


def outlook_warnings(outlook: Outlook, config: Config) -> Iterator[str]:
  """Warnings about the config as it is."""
  made, keeps = outlook.forecast, derived.is_kept(config)
  if made is None:
    yield f"the config as it is cannot work: {outlook.refusal.rstrip('.')}"
    return
  if (pace := made.prediction.rounds_per_step) < _PACE_MIN:
    effect = "Fewer merges raise the loss, and steps are overwritten"
    if keeps:
      effect = "Fewer merges raise the loss"
    yield (
      f"the real H is about {made.real_interval_steps:,.0f}, or "
      f"{1 / pace:,.1f} times sync.interval_steps. {effect}, so remove the "
      "cause or use the suggested settings"
    )
  if (share := made.prediction.merged_share) < _MERGED_MIN:
    cause = (
      "a commit overwrites the steps since its update. Set "
      "sync.keep_progress=True, or lower sync.overlap_steps"
    )
    if keeps:
      cause = "some islands finish no step within H. Give them smaller batches"
    yield f"only {percent(share)} of the tokens are merged, because {cause}"
  if made.checkpoints and made.checkpoints.over_wan:
    yield (
      f"each checkpoint of {size(made.checkpoints.bytes)} competes with "
      f"updates for {_time(made.checkpoints.write_s)}. Put live.checkpoints "
      "into a store near each island"
    )


def outlook_table(outlooks: Mapping[str, Outlook]) -> list[str]:
  """A table with one column for each outlook."""
  cells = {name: _cells(outlook) for name, outlook in outlooks.items()}
  labels = dict.fromkeys(label for column in cells.values() for label in column)
  rows = [
    (label, *(column.get(label, "-") for column in cells.values()))
    for label in labels
  ]
  return columns(("forecast", *outlooks), rows, words=[0]) if rows else []


def _cells(outlook: Outlook) -> dict[str, str]:
  made, paid, store = outlook.forecast, outlook.costs, outlook.store
  if made is None or paid is None or store is None:
    return {}
  predicted, syncer, saved = made.prediction, made.syncer, made.checkpoints

  def copies(seconds: float) -> str:
    return f"{_time(seconds)} ({seconds / made.copy_s:.2f} copies)"

  def of_saved(text: Callable[[Checkpoints], str]) -> str:
    return text(saved) if saved else "none"

  return {
    "real H": f"{made.real_interval_steps:,.0f}",
    "rounds per step": f"{predicted.rounds_per_step:.2f}",
    "tokens merged": percent(predicted.merged_share),
    "copy time": f"{_time(made.copy_s)} for {size(made.model_bytes)}",
    "cold start": copies(made.start_s),
    "rejoin": copies(made.rejoin_s),
    "compiling, during either": _time(made.compile_s),
    "rejoin: download": size(made.rejoin_bytes),
    "rejoin: optimizer state from": made.optimizer_from,
    "take-over: first commit": f"{predicted.takeover_steps:.1f} steps",
    "take-over: all fragments loaded": _time(syncer.reload_s),
    "syncer: shards": str(syncer.shards),
    "each shard: Gbit/s in": f"{syncer.in_gbps:.3g}",
    "each shard: Gbit/s out": f"{syncer.out_gbps:.3g}",
    "each shard: memory": size(syncer.memory_bytes),
    "each shard: busy cores": f"{syncer.cores:.2g}",
    "store: peak": size(store.peak),
    "store: of that, each learner": size(store.each_learner),
    "checkpoint: size": of_saved(lambda x: size(x.bytes)),
    "checkpoint: time to write": of_saved(lambda x: _time(x.write_s)),
    "checkpoint: interval": of_saved(lambda x: _time(x.interval_s)),
    "checkpoint: in": of_saved(lambda x: x.where),
    "a day: requests": _paid(
      count(paid.writes + paid.reads), paid.requests_usd
    ),
    "a day: egress": _paid(size(paid.egress_bytes), paid.egress_usd),
    "a day: soft delete": _paid(size(paid.deleted_bytes), paid.soft_delete_usd),
    "a day: total": f"${paid.total_usd:,.0f}",
    **(_describe_four_bits(outlook.four_bits) if outlook.four_bits else {}),
    **(_describe(outlook.warmup) if outlook.warmup else {}),
  }


def _describe_four_bits(first: FourBits) -> dict[str, str]:
  return {
    "four bits: for at most": _time(first.days * _DAY_S),
    "four bits: real H": f"{first.real_interval_steps:,.0f}",
    "four bits: a day": f"${first.usd:,.0f}",
  }


def _describe(extra: Extra) -> dict[str, str]:
  return {
    "warm-up: lowest H": f"{extra.lowest_interval:,}",
    "warm-up: further merges": f"{extra.merges:,.0f}",
    "warm-up: further traffic": size(extra.bytes),
    "warm-up: further requests": count(extra.requests),
    "warm-up: price, once": f"${extra.usd:,.2f}",
  }


def _paid(amount: str, usd: float) -> str:
  return f"{amount}, ${usd:,.0f}"


def _time(seconds: float) -> str:
  return duration(seconds * SECOND_NS)

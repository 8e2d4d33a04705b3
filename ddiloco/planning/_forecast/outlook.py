"""A setting's forecast and costs, or the reason why it cannot work."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping

from ddiloco.config import Config, ConfigError, _progress
from ddiloco.planning import forecast
from ddiloco.planning._forecast import costs, warmup
from ddiloco.planning._forecast.costs import Costs
from ddiloco.planning._forecast.formulas import Checkpoints
from ddiloco.planning.assumptions import Prices
from ddiloco.planning.forecast import Forecast
from ddiloco.planning.plan import Setting
from ddiloco.report.formats import columns, count, duration, percent, size
from ddiloco.types import SECOND_NS

_PACE_MIN = 0.95  # rounds per step, below which the plan warns
_MERGED_MIN = 0.8  # the same for the share of tokens that is merged


@dataclasses.dataclass(frozen=True)
class Outlook:
  """Either a forecast with its costs, or a refusal."""

  forecast: Forecast | None
  costs: Costs | None
  refusal: str = ""


@dataclasses.dataclass(frozen=True, kw_only=True)
class _WithWarmup(Outlook):
  """The outlook of a run that lowers its H at the start."""

  warmup: warmup.Extra


def of(setting: Setting, prices: Prices) -> Outlook:
  """The outlook of a setting."""
  try:
    made = forecast.make_forecast(setting)
  except ConfigError as error:
    return Outlook(None, None, str(error))
  paid = costs.per_day(setting, made, prices)
  if extra := warmup.predict(setting, made, prices):
    return _WithWarmup(made, paid, warmup=extra)
  return Outlook(made, paid)


def warnings(outlook: Outlook, config: Config) -> Iterator[str]:
  """Warnings about the config as it is."""
  made, keeps = outlook.forecast, _progress.is_kept(config)
  if made is None:
    yield f"the config as it is cannot work: {outlook.refusal.rstrip('.')}"
    return
  if (pace := made.prediction.rounds_per_step) < _PACE_MIN:
    effect = "The recipe assumes the configured H"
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


def table(outlooks: Mapping[str, Outlook]) -> list[str]:
  """A table with one column for each outlook."""
  cells = {name: _cells(outlook) for name, outlook in outlooks.items()}
  labels = dict.fromkeys(label for column in cells.values() for label in column)
  rows = [
    (label, *(column.get(label, "-") for column in cells.values()))
    for label in labels
  ]
  return columns(("forecast", *outlooks), rows, words=[0]) if rows else []


def _cells(outlook: Outlook) -> dict[str, str]:
  made, paid = outlook.forecast, outlook.costs
  if made is None or paid is None:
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
    **(_describe(outlook.warmup) if isinstance(outlook, _WithWarmup) else {}),
  }


def _describe(extra: warmup.Extra) -> dict[str, str]:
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

"""Says what a launch will train, and finds the mistakes that would waste it.

The speed and the warnings are those of `ddiloco plan`. The mistakes do not
depend on its assumptions about links: a round counts as one step of the fastest
island, as the config asks. Whatever cannot be known is said, and is no mistake.

A run that has begun is never refused. If the corpus's bucket denies access or
does not answer, a dry run only warns. `--nocheck_data` also skips the check of
the passes.
"""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import jax

from ddiloco.cluster.gcloud import reach
from ddiloco.config import Config, ConfigError, learner_value, resolver, values
from ddiloco.engine import loading
from ddiloco.lm import corpus_size
from ddiloco.lm.corpus_size import Size
from ddiloco.planning import planner, speed, terminal
from ddiloco.planning.assumptions import Assumptions
from ddiloco.planning.chips import Slice
from ddiloco.planning.planner import Plan
from ddiloco.report.formats import count, percent
from ddiloco.report.wording import printable

_PASSES_MAX = 100
_SCHEDULE_SHARE_MIN = 0.1
_ASSUMED = Assumptions(wan_gbps=2)
_DAY_S = 86_400
_UNCOUNTED = "not known until the data is counted"


class Preview(NamedTuple):
  """The lines to show, and the mistakes, each with its remedy."""

  lines: list[str]
  mistakes: list[str]
  obstacle: reach.Obstacle | None  # to reading the corpus from this machine


class _Length(NamedTuple):
  """A run's length in both units of a schedule's clock."""

  tokens: float
  rounds: float


def make_preview(
  config: Config,
  islands: Sequence[Slice],
  wait_s: float,
  *,
  checks_data: bool = True,
) -> Preview:
  """Previews a new run. The bucket of its data gets `wait_s` to answer."""
  config = config.with_keys("live", metrics="")  # Only the machines log.
  obstacle = reach.find_obstacle(config, wait_s) if checks_data else None
  if obstacle:
    size, why_uncounted = None, obstacle.reason
  elif checks_data:
    size, why_uncounted = _measure(config, wait_s)
  else:
    size, why_uncounted = None, "it is not checked"
  if size and size.is_exact and resolver.needs_epoch_size(config):
    config = resolver.with_epoch_size(config, size.tokens)
  plan, why_unplanned = _plan(config, islands)
  in_loss = size.share_in_loss if size else 1.0
  steps_s = _list_step_times(config, plan) if plan else [1.0] * len(islands)
  length = _find_length(config, steps_s, in_loss)
  passes = _count_passes(config, size, length)
  facts = {
    "model": _describe_model(config, plan),
    "data": _describe_data(config, size, why_uncounted),
    "passes": _describe_passes(size, passes),
    "length": _describe_length(config, length),
    "schedule": _describe_schedule(config, length),
    "duration": f"not known: {why_unplanned}",
  }
  warnings = [*_warn_of_labels(size, passes)]
  if plan:
    days = _count_days(config, plan, in_loss)
    facts["duration"] = _describe_duration(days, islands)
    facts["assumed"] = (
      f"links of {_ASSUMED.wan_gbps:g} Gbit/s and an MFU of up to "
      f"{speed.USUAL_MFU:.0%}, which are not measured; ddiloco plan takes "
      "yours with --wan_gbps and --mfu, or from ddiloco selftest"
    )
    warnings += plan.warnings
  lines = [f"{name:<14} {text}" for name, text in facts.items()]
  lines += [f"WARNING  {text}" for text in warnings]
  mistakes = [*_check_passes(config, passes), *_check_schedule(config, length)]
  lines = [printable(" ".join(x.splitlines())) for x in lines]
  return Preview(lines, mistakes, obstacle)


# --- Estimates ----------------------------------------------------------------


def _is_built_in(config: Config) -> bool:
  return config.program == Config().program


def _explain(error: Exception) -> str:
  kind = "" if isinstance(error, ConfigError) else f"{type(error).__name__}: "
  return values.hide_secrets(f"{kind}{error}").rstrip(".")


def _measure(config: Config, wait_s: float) -> tuple[Size | None, str]:
  """The size of the data, or why it is not known."""
  if not _is_built_in(config):
    return None, ""
  try:
    return corpus_size.measure(config, wait_s), ""
  except Exception as error:  # noqa: BLE001 - The machines may still read it.
    return None, _explain(error)


def _plan(config: Config, islands: Sequence[Slice]) -> tuple[Plan | None, str]:
  """The plan, or why there is none."""
  try:
    return planner.make_plan(config, islands, _ASSUMED, compiling=False), ""
  except Exception as error:  # noqa: BLE001 - A program may need its machines.
    return None, _explain(error)


def _list_step_times(config: Config, plan: Plan) -> list[float]:
  """Each island's seconds for a step, with the config's own batches."""
  batches = config.learners.batch_size
  return [
    learner_value(batches, i) * island["step_s"] / island["batch"]
    for i, island in enumerate(plan.islands)
  ]


def _find_length(
  config: Config, steps_s: Sequence[float], in_loss: float
) -> _Length | None:
  """The length up to the first limit; None if it has none, or is not known."""
  stop = config.stop
  if resolver.needs_epoch_size(config) or not (stop.tokens or stop.rounds):
    return None
  samples = sum(
    learner_value(config.learners.batch_size, i) * min(steps_s) / step_s
    for i, step_s in enumerate(steps_s)
  )
  each = samples * config.data.sequence_length * in_loss
  tokens = min(limit for limit in (stop.tokens, stop.rounds * each) if limit)
  return _Length(tokens, tokens / each)


def _count_passes(
  config: Config, size: Size | None, length: _Length | None
) -> float | None:
  """The passes over the data that the learners read, if they are known."""
  if size is None or length is None:
    return None
  share_read = 1.0
  if not config.shares_data:
    share_read = min(config.learners.count / config.data.shards, 1.0)
  return length.tokens / (size.tokens * share_read)


def _count_days(config: Config, plan: Plan, in_loss: float) -> float | None:
  """The days up to the first limit, if they are known."""
  if resolver.needs_epoch_size(config):
    return None
  forecast = plan.outlook.forecast if plan.outlook else None
  pace = forecast.prediction.rounds_per_step if forecast else 1.0
  round_s = min(_list_step_times(config, plan)) / pace / plan.decoupled.goodput
  limits = plan.budget.days / in_loss, config.stop.rounds * round_s / _DAY_S
  return min(filter(None, limits), default=None)


# --- Words --------------------------------------------------------------------


def _describe_model(config: Config, plan: Plan | None) -> str:
  if plan:
    return f"{count(plan.parameters)} parameters"
  try:
    params = loading.abstract_params(loading.load_program(config, None, ""))
  except Exception:  # noqa: BLE001 - The line of the duration has the reason.
    return f"of unknown size, because {config.program} cannot be built here"
  return f"{count(sum(x.size for x in jax.tree.leaves(params)))} parameters"


def _describe_data(config: Config, size: Size | None, reason: str) -> str:
  data = config.data
  if not _is_built_in(config):
    return f"not known: {config.program} reads its own"
  name = data.source if values.is_function(data.source) else data.path
  name = values.hide_secrets(name) or "the bundled speeches"
  if size is None:
    return f"{name}, of unknown size: {reason}"
  text = f"{name}, {'' if size.is_exact else 'at most '}{count(size.tokens)}"
  return f"{text} tokens" + " in the mixture's labels" * bool(size.passes)


def _round(number: float) -> str:
  return f"{number:,.0f}" if number >= _PASSES_MAX else f"{number:.3g}"


def _describe_passes(size: Size | None, passes: float | None) -> str:
  if size is None or passes is None:
    return "not known, and so not checked"
  text = f"{'' if size.is_exact else 'at least '}{_round(passes)}"
  labels = [f"{k} {_round(passes * x)}" for k, x in size.passes.items() if x]
  return f"{text} ({', '.join(labels)})" if labels else text


def _describe_length(config: Config, length: _Length | None) -> str:
  stop = config.stop
  limits = {"tokens": stop.tokens, "rounds": stop.rounds}
  ends = [f"{limit:,} {unit}" for unit, limit in limits.items() if limit]
  if resolver.needs_epoch_size(config):
    ends.append(f"{stop.epochs:g} epochs")
  text = " or ".join(ends) or "NO LIMIT: it runs until you stop it"
  if length and length.tokens != stop.tokens and _is_built_in(config):
    text += f"; about {count(length.tokens)} tokens"
  return text


def _describe_schedule(config: Config, length: _Length | None) -> str:
  inner = config.inner
  if not _is_built_in(config):
    return f"not known: {config.program} has its own"
  if values.is_function(inner.schedule):
    return f"not known: {inner.schedule} computes it"
  unit = "tokens" if inner.clock == "tokens" else "rounds"
  text = f"{inner.name} at a learning rate of {inner.learning_rate:g}"
  if resolver.needs_epoch_size(config) and unit == "tokens":
    return f"{text}; {inner.schedule}, with a length that is {_UNCOUNTED}"
  text += f"; warm-up for {count(inner.warmup)} {unit}, then {inner.schedule}"
  if inner.schedule != "constant":
    text += f" until {count(inner.decay)}"
    if length:
      text += f" ({percent(_share_scheduled(config, length))} of the run)"
  return text


def _describe_duration(days: float | None, islands: Sequence[Slice]) -> str:
  chips = sum(island.chips for island in islands)
  if days is None:
    return f"not known; each day takes {count(24 * chips)} chip-hours"
  time, hours = terminal.describe_days(days), _round(24 * days * chips)
  return f"at the assumed speed, {time} after the start-up, {hours} chip-hours"


def _warn_of_labels(size: Size | None, passes: float | None) -> Iterator[str]:
  """A mixture may repeat a small label on purpose, so that is no mistake."""
  if size is None or passes is None or passes > _PASSES_MAX:
    return
  for label, share in size.passes.items():
    if passes * share > _PASSES_MAX:
      yield (
        f"the label {label} is read {_round(passes * share)} times. Lower its "
        "weight in data.mixture"
      )


# --- Mistakes -----------------------------------------------------------------


def _check_passes(config: Config, passes: float | None) -> Iterator[str]:
  if passes is not None and passes > _PASSES_MAX and not config.stop.epochs:
    yield (
      f"The run would read its data {_round(passes)} times, and more than "
      f"{_PASSES_MAX} passes are rarely meant. Name more data with data.path, "
      "or lower the limit in stop.tokens or stop.rounds. To ask for these "
      f"passes, set stop.epochs={math.ceil(passes)} instead."
    )


def _share_scheduled(config: Config, length: _Length) -> float:
  """The end of the inner schedule, as a share of the run."""
  is_tokens = config.inner.clock == "tokens"
  return config.inner.decay / (length.tokens if is_tokens else length.rounds)


def _check_schedule(config: Config, length: _Length | None) -> Iterator[str]:
  inner = config.inner
  falls = inner.schedule in ("cosine", "wsd") and inner.final_fraction < 1
  if not (falls and length and _is_built_in(config)):
    return
  if (share := _share_scheduled(config, length)) < _SCHEDULE_SHARE_MIN:
    yield (
      f"The learning rate would reach its final value after {100 * share:.2g}% "
      f"of the run, at inner.decay = {inner.decay:,}. Set inner.decay="
      f"{round(inner.decay / share)}, or inner.schedule=constant."
    )

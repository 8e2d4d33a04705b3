"""Estimates what the held-out evaluations of a run cost."""

import dataclasses
from collections.abc import Iterator

from ddiloco.planning._forecast.formulas import Run
from ddiloco.planning.plan import Setting
from ddiloco.protocol._evaluation.timing import PERCENT_MAX

_FORWARD_SHARE = 1 / 3  # of a train step's operations
_CORE_FLOPS = 5e10  # assumed for one CPU core, per second
_PROMPT_PASSES = 100  # one for each token that continues `eval.prompt`
_CORE_HOURS_MAX = 1


@dataclasses.dataclass(frozen=True)
class Cost:
  """The time of one evaluation."""

  where: str  # `eval.where`
  sequences: int
  seconds: float  # of the slowest island, or of one CPU core
  between_s: float  # two evaluations; 0: only at the start and end

  def __str__(self) -> str:
    text = f"{self.sequences} sequences take {self.seconds:.3g} s on "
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


def estimate(setting: Setting) -> Cost:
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


def warn(cost: Cost) -> Iterator[str]:
  """A warning if the CPU evaluator is too slow for the model."""
  hours = cost.seconds / 3600
  if cost.where == "cpu" and hours > _CORE_HOURS_MAX:
    yield (
      f"one evaluation takes {hours:.3g} CPU core-hours, so the final loss may "
      "never be measured. Set eval.where=islands"
    )

"""Makes the ablations for a user's config, and the text of their page."""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from ddiloco import _config_flag
from ddiloco.config import Config, ConfigError

from .. import study
from . import base_run, findings, models, runs
from .base_run import LEARNERS, BaseRun

_DESCRIPTION = """\
Which of the paper's ablations appear at {millions:.3g} M parameters?

The model has {parameters:,} parameters, in {layers} of width {width}. In the
run "base", eight learners train it with the paper's method on {tokens:,}
tokens. Those are {steps:,} steps of {batch} sequences of {length} tokens, which
merge each fragment {merges:,} times. "DP" is data-parallel AdamW with the same
batch, and "defaults" has ddiloco's recipe. The other runs change what their
names say, and the settings below give the details.

{rates}

A claim is the direction that the paper reports, mostly from benchmark scores at
2 B parameters, or what we expect of a run that it does not have. "No
difference" holds if the interval includes zero and is at most ±0.5% wide."""

_MERGES_MIN = 2


class Ablations(NamedTuple):
  """The ablations for one config."""

  study: study.Study
  description: str  # in place of the published study's docstring
  left_out: dict[str, str]  # the reason for each run that cannot apply

  @property
  def summary(self) -> str:
    """The description's paragraphs about the model and the rates."""
    return "\n".join(self.description.split("\n\n")[1:3])


def make(
  published: study.Study, flags: Sequence[str], tokens: int
) -> Ablations:
  """Returns the ablations for these config flags; raises `ConfigError`.

  Args:
    published: the study whose claims and seeds are used.
    flags: --config and its overrides. Without the first, they override ours.
    tokens: the base run's budget, or 0 to derive it from the model's size.
  """
  given = _config_flag.find_value("config", flags)
  config = base_run.OUR_CONFIG if given is None else given
  overrides = list(filter(_config_flag.overridden_key, flags))
  base = base_run.read(config, overrides, tokens)
  if base.batch % LEARNERS:
    raise ConfigError(
      f"the ablations divide the config's {base.batch} sequences per step "
      f"among {LEARNERS} learners. Make learners.count times "
      "learners.batch_size a multiple of 8, or of 16 to get all runs."
    )
  parameters = models.count_parameters(base.config)
  budget = tokens or base_run.TOKENS_PER_PARAMETER * parameters
  base = dataclasses.replace(base, tokens=budget)
  _check_length(base)
  methods = runs.Methods(base)
  listed = runs.list_runs(methods)
  listed |= _find_invalid_runs(runs.make_study(methods, listed))
  left_out = {
    name: x.reason
    for name, x in listed.items()
    if isinstance(x, runs.Inapplicable)
  }
  if "base" in left_out:
    raise ConfigError(f"the base run is invalid. {left_out['base']}")
  made = runs.make_study(methods, listed)
  return Ablations(
    published._replace(
      grid=made.grid,
      defaults=made.defaults,
      tokens=made.tokens,
      claims=findings.drop_claims(published.claims, left_out),
    ),
    _describe(base, parameters),
    left_out,
  )


def _check_length(base: BaseRun) -> None:
  least = _MERGES_MIN * Config().sync.interval_steps * base.step_tokens
  if base.tokens < least:
    raise ConfigError(
      f"{base.tokens:,} tokens are too few to merge each fragment twice with "
      f"{base.step_tokens:,} tokens per step. Pass --tokens={least} or more, "
      "or use a smaller batch."
    )


def _find_invalid_runs(of: study.Study) -> runs.Runs:
  """Returns the reason for each run that would refuse its config."""
  invalid: runs.Runs = {}
  for run in study.runs(of, of.tokens, 1):
    try:
      for arguments in filter(None, (run.arguments, run.then)):
        models.check_layout(study.config_of(arguments))
    except ConfigError as error:
      invalid[run.labels["run"]] = runs.Inapplicable(str(error))
  return invalid


def _describe(base: BaseRun, parameters: int) -> str:
  model, steps = base.config.model, base.tokens // base.step_tokens
  return _DESCRIPTION.format(
    millions=parameters / 1e6,
    parameters=parameters,
    layers=f"{model.layers} layer{'s' * (model.layers > 1)}",
    width=model.width,
    tokens=base.tokens,
    steps=steps,
    batch=base.batch,
    length=base.config.data.sequence_length,
    merges=steps // Config().sync.interval_steps,
    rates=" ".join(_describe_rates(base)),
  )


def _describe_rates(base: BaseRun) -> list[str]:
  rates = base.rates
  sentences = [
    f'The inner learning rate is {rates.paper:g} in "base", '
    f'{rates.data_parallel:g} in "DP" and {rates.defaults:g} in "defaults".'
  ]
  sentences += [
    f"The config cannot be read with the variant `{name}`, which would give "
    "that method its own rate."
    for name in base.missing_variants
  ]
  sentences.append("The study tunes no rate.")
  if keys := ", ".join(f"`{key}`" for key in base.ignored_keys):
    sentences.append(f"It does not use the config's {keys}.")
  return sentences

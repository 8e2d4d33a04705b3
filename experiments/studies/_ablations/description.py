"""Words the page of the ablations for a user's config."""

from ddiloco.config import Config

from . import caveats
from .base_run import BaseRun

TITLE = "Which of the paper's ablations appear at {:.3g} M parameters?"
CLAIMS = """\
A claim is the direction that the paper reports, mostly from benchmark scores at
2 B parameters, or what we expect of a run that it does not have. "No
difference" holds if the interval includes zero and is at most ±0.5% wide."""
_MODEL = """\
The model has {parameters:,} parameters, in {layers} of width {width}. In the
run "base", eight learners train it with the paper's method on {tokens:,}
tokens. Those are {steps:,} steps of {batch} sequences of {length} tokens, which
merge each fragment {merges:,} times. "DP" is data-parallel AdamW with the same
batch, and "defaults" has ddiloco's own method. The other runs change what their
names say, and the settings below give the details."""


def describe_model(base: BaseRun, parameters: int) -> str:
  """Returns the paragraph about the model and the base run."""
  model, steps = base.config.model, base.tokens // base.step_tokens
  text = _MODEL.format(
    parameters=parameters,
    layers=f"{model.layers} layer{'s' * (model.layers > 1)}",
    width=model.width,
    tokens=base.tokens,
    steps=steps,
    batch=base.batch,
    length=base.config.data.sequence_length,
    merges=steps // Config().sync.interval_steps,
  )
  if keys := ", ".join(f"`{key}`" for key in base.ignored_keys):
    text += (
      f"\nThe study does not use the config's {keys}. To try such a key, add "
      "an arm (docs/how-to/reproduce.md)."
    )
  return text


def describe_untuned_rates(base: BaseRun) -> str:
  """Returns the paragraph about the rates, and about where they come from."""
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
  borrowed = [
    *(f'the {x} of "base"' for x in base.list_borrowed()),
    'the doubled outer rate of "average"',
    'the rate with Muon, which is twice that of "DP"',
    'half of the rate of "DP" on fewer machines',
  ]
  sentences.append(
    "These values were tuned only for our model and its usual length: "
    f"{'; '.join(borrowed)}. **A verdict that is marked "
    f'"{caveats.UNTUNED}" may change its sign with other rates.** `--tune` '
    "tunes them first."
  )
  return " ".join(sentences)


def describe_untuned_momentum(base: BaseRun) -> str:
  """Returns what `--tune` leaves as it is."""
  return (
    f'The outer momentum of "base" stays at {base.rates.outer_momentum:g}, and '
    '"defaults" keeps the adaptive outer step.'
  )


def describe_short_runs(names: list[str]) -> str:
  """Returns the paragraph about the runs that give no verdict."""
  which = ", ".join(f'"{name}"' for name in names)
  if "base" in names:
    which = '"base" and the runs like it'
  return (
    f"**There is no verdict on a run with fewer than {caveats.MERGES_MIN} "
    f"merges of each fragment: {which}.** Raise `--tokens`."
  )

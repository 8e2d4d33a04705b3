"""Turns `stop.epochs` into tokens, and fits the inner schedule to them.

The size of an epoch is counted once, when a run is created. It is stored as
`stop.epoch_tokens`, so that later commands get the same limit without the data.

The protocol therefore knows only tokens.
"""

from ddiloco.config.schema import Config

_WARMUP_SHARE_MAX = 0.1


def is_pending(config: Config) -> bool:
  """Whether the config's length depends on data that is not counted yet."""
  # Other programs count their own tokens, and so end at stop.tokens.
  is_built_in = config.program == Config().program
  return is_built_in and config.stop.epochs > 0 and not config.stop.epoch_tokens


def apply(config: Config, epoch_tokens: int) -> Config:
  """The config for data with so many tokens in the loss."""
  config, inner = (
    config.with_keys("stop", epoch_tokens=epoch_tokens),
    config.inner,
  )
  tokens = max(round(config.stop.epochs * epoch_tokens), 1)
  if 0 < config.stop.tokens < tokens:
    return config  # That limit comes first.
  config = config.with_keys("stop", tokens=tokens)
  if inner.clock != "tokens":
    return config
  warmup = min(inner.warmup, max(int(_WARMUP_SHARE_MAX * tokens), 1))
  decay = max(tokens, warmup + 1)
  cooldown = min(inner.cooldown, decay - warmup)
  return config.with_keys(
    "inner", warmup=warmup, decay=decay, cooldown=cooldown
  )


def describe(config: Config) -> str:
  """Says what `apply` has decided."""
  stop, inner = config.stop, config.inner
  return (
    f"An epoch has {stop.epoch_tokens:,} tokens in the loss. With stop.epochs "
    f"= {stop.epochs:g}, the run has stop.tokens = {stop.tokens:,} "
    f"({stop.tokens / stop.epoch_tokens:.3g} epochs), inner.warmup = "
    f"{inner.warmup:,} and inner.decay = {inner.decay:,}."
  )

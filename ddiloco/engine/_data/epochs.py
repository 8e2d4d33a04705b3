"""Reads a new run's data first, to show its summary and count an epoch."""

import contextlib
import importlib
import logging
import pathlib

from ddiloco._resolver import resolver
from ddiloco.config import Config, ConfigError

_logger = logging.getLogger("ddiloco")


def is_announced(config: Config) -> bool:
  """Whether `announce` reads the data of a new run with this config."""
  is_built_in = config.program == Config().program
  return is_built_in and bool(config.init.path or config.stop.epochs)


def announce(config: Config, workdir: pathlib.Path) -> None:
  """Logs the summary of the data, before a start-up that may take minutes."""
  if is_announced(config):
    _logger.info("start-up: reading and tokenizing the data")
    with contextlib.suppress(ConfigError):  # Whoever needs the data reports it.
      _read(config, workdir, quiet=False)


def _read(config: Config, workdir: pathlib.Path, *, quiet: bool) -> int:
  """Asks the built-in program's module for the tokens of an epoch."""
  module = importlib.import_module(config.program.partition(":")[0])
  count_tokens = module._count_epoch_tokens  # noqa: SLF001
  return int(count_tokens(config, str(workdir / "cache"), quiet))


def count(
  config: Config, workdir: pathlib.Path, *, quiet: bool = False
) -> Config:
  """For a new run: reads its data if the length depends on it."""
  if not resolver.needs_epoch_size(config):
    return config
  if not (tokens := _read(config, workdir, quiet=True)):
    raise ConfigError(
      "the data has no complete sequence to train on. Add data, or lower "
      "data.sequence_length."
    )
  config = resolver.with_epoch_size(config, tokens)
  if not quiet:
    _logger.info("%s", _describe_length(config))
  return config


def _describe_length(config: Config) -> str:
  stop, inner = config.stop, config.inner
  return (
    f"An epoch has {stop.epoch_tokens:,} tokens in the loss. With stop.epochs "
    f"= {stop.epochs:g}, the run has stop.tokens = {stop.tokens:,} "
    f"({stop.tokens / stop.epoch_tokens:.3g} epochs), inner.warmup = "
    f"{inner.warmup:,} and inner.decay = {inner.decay:,}."
  )

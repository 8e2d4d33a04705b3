"""Reads a new run's data first, to show its summary and count an epoch."""

import contextlib
import importlib
import logging
import pathlib

from ddiloco.config import Config, ConfigError, _epochs, _progress, from_dict
from ddiloco.config._recipe import resolve
from ddiloco.protocol.messages import Genesis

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
  if not _epochs.is_pending(config):
    return config
  if not (tokens := _read(config, workdir, quiet=True)):
    raise ConfigError(
      "the data has no complete sequence to train on. Add data, or lower "
      "data.sequence_length."
    )
  # The recipe chooses again, now that it knows the length.
  config = from_dict(resolve.reopened(_epochs.apply(config, tokens)))
  if not quiet:
    _logger.info("%s", _epochs.describe(config))
  return config


def recall(config: Config, genesis: Genesis) -> Config:
  """For a stored run: uses the size of an epoch that it began with."""
  if not _epochs.is_pending(config):
    return config
  began = _progress.parse_stored(genesis.config)
  if began.stop.epoch_tokens:
    return _epochs.apply(config, began.stop.epoch_tokens)
  if not (config.stop.tokens or config.stop.rounds):
    raise ConfigError(
      f"stop.epochs = {config.stop.epochs:g}, but this run began without that "
      "key, so its epochs were not counted. Set stop.tokens instead."
    )
  _logger.info("This run began without stop.epochs, so that has no effect.")
  return config.with_keys("stop", epochs=0.0)

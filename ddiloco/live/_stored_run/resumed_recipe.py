"""Keeps the recipe's values for the whole of a run.

The command that continues a run may have another budget or more learners than
the one that created it, and a later release may have another rule.
"""

from ddiloco import config as config_lib
from ddiloco.config import Config, ConfigError
from ddiloco.config._recipe import resolve
from ddiloco.engine.records import read_record
from ddiloco.engine.sealing import SealedExchange
from ddiloco.live import workdir as workdir_lib
from ddiloco.live._stored_run import releases
from ddiloco.live.log import logger
from ddiloco.protocol import keys
from ddiloco.protocol.messages import Commit


def stored_config(exchange: SealedExchange) -> Config | None:
  """The config of the exchange's run, without the changes of `ddiloco steer`.

  It is None if there is no run, or its first commit cannot be read. Whoever
  starts such a run names the damage. Raises `NewerFormat` if a newer release
  works on the run.
  """
  first = read_record(Commit, exchange.get(keys.commit(0)))
  if first is None or first.genesis is None:
    return None
  releases.peers_unless_newer(exchange)
  return workdir_lib.launched_config(exchange)


def continued(config: Config, stored: Config) -> Config:
  """The config with the stored values for all that it leaves to the recipe."""
  if config.recipe == "none":
    return config
  kept = resolve.kept(config, stored)
  changes = config_lib.differences(config, kept)
  values = " ".join(f"{x}={new}" for x, (_, new) in changes.items() if "." in x)
  if not values:
    return kept
  note = f"The recipe applies only to new runs, so this one keeps {values}."
  try:
    kept = config_lib.from_dict(kept.to_dict())
  except ConfigError as error:
    raise ConfigError(f"{error} {note}") from error
  logger.info("%s", note)
  return kept

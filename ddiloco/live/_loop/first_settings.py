"""Lets the scripts that start a run together agree on its settings.

A run exists only once a syncer has started, which takes seconds. Until then,
each script adds the settings that it was passed to one record in the exchange,
by compare-and-swap. So a script that passes none gets those of the others.
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from ddiloco._resolver.draft import merge
from ddiloco.config import ConfigError
from ddiloco.config.keys import KEYS
from ddiloco.config.schema import flatten
from ddiloco.engine.ports import Exchange, ExchangeError
from ddiloco.protocol import keys, wire

Settings = Mapping[str, Any]
_KIND = "settings"
_TRIES = 100


def share(
  exchange: Exchange, own: Settings, check: Callable[[Settings], object]
) -> Settings:
  """Returns the settings of the earlier scripts, with `own` added to them.

  Raises:
    ConfigError: They contradict each other, or `check` refuses them.
  """
  own = _decode(wire.frame(_KIND, own))  # Tuples become lists, as stored ones.
  for _ in range(_TRIES):
    item = exchange.get(keys.LOOP_SETTINGS)
    earlier = _decode(item.value) if item else {}
    _refuse_conflicts(earlier, own)
    check(merged := merge(earlier, own))
    if merged == earlier or exchange.compare_and_swap(
      keys.LOOP_SETTINGS,
      wire.frame(_KIND, merged),
      item.generation if item else None,
    ):
      return merged
  raise ConfigError(f"{keys.LOOP_SETTINGS} keeps changing. Try again.")


def withdraw(exchange: Exchange) -> None:
  """Deletes the record, so that a start that has failed binds nobody."""
  with contextlib.suppress(ExchangeError, ConfigError):
    exchange.delete(keys.LOOP_SETTINGS)


def _decode(data: bytes) -> Settings:
  try:
    settings: Settings = wire.unframe(_KIND, data, dict[str, Any])
  except ValueError:
    return {}
  return settings


def _refuse_conflicts(earlier: Settings, own: Settings) -> None:
  theirs = flatten(earlier)
  for key, value in flatten(own).items():
    is_fixed = key in KEYS and not KEYS[key].resumable
    if is_fixed and theirs.get(key, value) != value:
      raise ConfigError(
        f"{key} = {value!r}, but another script is creating this run with "
        f"{theirs[key]!r:.80}. Pass the same value, or name another place. If "
        f"that script is gone, delete {keys.LOOP_SETTINGS} in the exchange."
      )

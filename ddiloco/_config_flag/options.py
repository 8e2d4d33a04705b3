"""Lets `--config.options.NAME=VALUE` add an option that the config lacks."""

import keyword
from collections.abc import Iterable, Mapping

from ml_collections import ConfigDict, config_dict

from ddiloco._patches import assignments
from ddiloco.config import ConfigError, _functions
from ddiloco.config.schema import did_you_mean, flatten

# A config that lists options usually lists all that these two read.
_LISTING_KEYS = ("program", "data.source")


def add_missing(config: ConfigDict, names: Iterable[str]) -> None:
  """Gives the config a place for each option; a name may have dots."""
  with config.unlocked():
    for name in names:
      _add(config, "options", *name.split("."))


def _add(group: ConfigDict, name: str, *below: str) -> None:
  if keyword.iskeyword(name) or not name.isidentifier():
    raise ConfigError(
      f"a flag can set only an option whose name Python allows, not {name!r}. "
      f'Rename it, or write --config.options="{{{name!r}: VALUE}}".'
    )
  if name not in group:
    group[name] = {} if below else config_dict.placeholder(object)
  if below and assignments.can_track(group[name]):
    _add(group[name], *below)


def refuse_typos(
  config: ConfigDict, names: Iterable[str], flags: Mapping[str, object]
) -> None:
  """Raises `ConfigError` for a new option that nothing is likely to read.

  Args:
    config: the config before its overrides.
    names: the options that flags set.
    flags: the texts that flags give to other keys.
  """
  values = flatten(config.to_dict())
  prefix = "options."
  listed = [x.removeprefix(prefix) for x in values if x.startswith(prefix)]
  in_config = _functions.among(values).keys() - set(_LISTING_KEYS)
  has_other_reader = bool(in_config or _functions.among(flags))
  for name in names:
    if not listed or any(f"{x}.".startswith(f"{name}.") for x in listed):
      continue
    hint = did_you_mean(name, listed)
    if hint or not has_other_reader:
      raise ConfigError(
        f"--config.options.{name}: the config has no such option, only "
        f"{', '.join(listed)}. {hint + ' ' * bool(hint)}If it is a new one, "
        "give it a value in the config file."
      )

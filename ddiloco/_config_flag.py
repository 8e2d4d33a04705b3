"""The `--config` flag, which takes a file or the name of a shipped config."""

import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from absl import flags
from ml_collections import ConfigDict, config_flags
from ml_collections.config_flags.config_flags import ConfigFileFlagParser

from ddiloco import _assignments, _flag_spelling, configs
from ddiloco.config import Config, ConfigError
from ddiloco.config.keys import KEYS

flags.disclaim_key_flags()  # --help lists the flag under the caller's module


def define(
  about: str,
  flag_values: flags.FlagValues = flags.FLAGS,
  sys_argv: list[str] | None = None,
) -> flags.FlagHolder[Any]:
  """Defines `--config`, as `DEFINE_config_file` does."""
  holder: flags.FlagHolder[Any] = config_flags.DEFINE_config_file(
    "config", None, about, flag_values, lock_config=True, sys_argv=sys_argv
  )
  flag = flag_values["config"]
  flag.parser = _OverridableParser("config", sys_argv)
  parse = flag.parse

  def parse_and_adapt(argument: str) -> None:
    parse(argument)  # defines a flag for each override on the command line
    for name in flag_values:
      if name.startswith("config."):
        _flag_spelling.adapt(flag_values[name])

  flag.parse = parse_and_adapt  # type: ignore[method-assign,assignment]
  return holder


def read(value: str) -> Any:
  """The config that `--config=value` gives, before any override."""
  return _Parser("config").parse(value)


def shipped_name(value: str) -> str | None:
  """The shipped config that a name, or its path in a checkout, stands for."""
  file, colon, variant = value.partition(":")
  in_checkout = re.fullmatch(r"(?:\./)?experiments/(\w+)/config\.py", file)
  name = in_checkout[1] if in_checkout else file
  return f"{name}{colon}{variant}" if name in configs.names() else None


def replace_overrides(
  given: Sequence[str], values: Mapping[str, object]
) -> list[str]:
  """The given flags, one word each, with these values for dotted keys.

  Earlier flags for the keys are dropped, because repeating the flag of a tuple
  would append to it.
  """
  kept = [word for word in given if _overridden_key(word) not in values]
  return kept + [f"--config.{key}={value}" for key, value in values.items()]


def _overridden_key(word: str) -> str:
  """The key that a word of a command line sets; empty if it sets none."""
  match = re.match(r"--?(?:no)?config\.([\w.]+)", word)
  return match[1] if match else ""


class _Parser(ConfigFileFlagParser):
  """Reads a file that exists, and otherwise a shipped config."""

  def parse(self, path: str) -> Any:
    file, colon, variant = path.partition(":")
    file = os.path.expanduser(file)
    if os.path.exists(file) and not os.path.isdir(file):
      return self._parse_file(f"{file}{colon}{variant}")
    name = shipped_name(path)
    if name is None:
      raise ConfigError(
        f"--config cannot be read: {file!r} is neither a file nor a shipped "
        f"config. The shipped ones are {', '.join(configs.names())}."
      )
    return configs.get(name).lock()

  def _parse_file(self, path: str) -> Any:
    # ml_collections would run the file in the module of the previous one.
    module = f"{self.name}_config"
    sys.modules.pop(module, None)
    with _assignments.recording():
      config = super().parse(path)
    _assignments.prepare(config, sys.modules.get(module))
    return config


class _OverridableParser(_Parser):
  """Also adds the keys that flags override and that the config file omits."""

  def __init__(self, name: str, sys_argv: list[str] | None):
    super().__init__(name)
    self._sys_argv = sys_argv

  def parse(self, path: str) -> Any:
    config = super().parse(path)
    if not _assignments.can_track(config):
      return config
    argv = sys.argv if self._sys_argv is None else self._sys_argv
    words = flags.FLAGS.read_flags_from_files(argv, force_gnu=False)
    for key in filter(KEYS.__contains__, map(_overridden_key, words)):
      _make_overridable(config, key)
    return config


def _make_overridable(config: ConfigDict, key: str) -> None:
  """Gives a key its default if it is missing, and turns a list into a tuple."""
  group, _, name = key.rpartition(".")
  values, defaults = config, Config().to_dict()
  if group:
    values, defaults = config.get(group, {}), defaults[group]
  value = values.get(name, defaults[name])
  if name not in values or isinstance(value, list):
    entry = {name: tuple(value) if isinstance(value, list) else value}
    with config.unlocked():
      if name in values:  # An assignment would keep the type.
        del values[name]
      config.update({group: entry} if group else entry)

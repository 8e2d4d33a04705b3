"""The `--config` flag, which takes a file or the name of a shipped config."""

import os
import re
import sys
from typing import Any

from absl import flags
from ml_collections import config_flags
from ml_collections.config_flags.config_flags import ConfigFileFlagParser

from ddiloco import _assignments, _flag_spelling, configs
from ddiloco.config import ConfigError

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
  flag.parser = _Parser("config")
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
    configs._prepare(config, sys.modules.get(module))
    return config

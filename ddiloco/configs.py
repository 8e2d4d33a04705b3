"""The configs that come with ddiloco, as bases for your own config files.

  from ddiloco import configs

  def get_config():
    config = configs.get("quickstart")
    config.learners.count = 4
    return config

`--config=NAME` takes the same names on the command line.
"""

import importlib
import inspect
import pathlib

import ml_collections

from ddiloco import _shipped
from ddiloco.config import ConfigError

__all__ = ["get", "names", "path"]


def names() -> list[str]:
  """The names of all shipped configs."""
  files = _shipped.EXPERIMENTS.glob("[!_]*/config.py")
  return sorted(file.parent.name for file in files)


def path(name: str) -> pathlib.Path:
  """The source file of a shipped config, whose docstring lists its variants.

  Raises:
    ConfigError: no shipped config has this name.
  """
  base = name.partition(":")[0]
  if base not in names():
    raise ConfigError(
      f"no shipped config is named {base!r}. Choose one of "
      f"{', '.join(names())}."
    )
  return _shipped.EXPERIMENTS / base / "config.py"


def get(name: str) -> ml_collections.ConfigDict:
  """A new copy of a shipped config, which the caller may change.

  Args:
    name: as for `--config`, with an optional variant after a colon:
      "quickstart", "quickstart:diloco" or "tpu:dense_2b".

  Raises:
    ConfigError: there is no such config or variant.
  """
  base, *variant = name.split(":", 1)
  folder = path(base).parent.name
  module = importlib.import_module(f"ddiloco._experiments.{folder}.config")
  for parameter in inspect.signature(module.get_config).parameters.values():
    if not variant and parameter.default is parameter.empty:
      raise ConfigError(
        f"the config {base} needs a value after a colon: "
        f"{base}:{parameter.name.upper()}."
      )
  try:
    config: ml_collections.ConfigDict = module.get_config(*variant)
  except ConfigError:
    raise
  except ValueError as error:
    raise ConfigError(f"the config {name}: {error}") from error
  return config

"""Decoupled DiLoCo (arXiv 2604.21428) in JAX.

Many islands of accelerators train one language model and never wait for each
other: learners offer outer gradients, a syncer merges them round by round.

  join          adds your own training loop to a run, as an `Island`
  simulate      trains a whole run in virtual time and returns its losses
  compare       simulates your model with learners, and data-parallel
  load_params   reads the newest parameters of a run
  load_tables   reads the figures of a run's rounds, as tables for pandas
  keras, transformers   a `Callback` each, which does what `join` does
  configs       the shipped configs, as bases for your own
  Config        every key of a run, validated
  Program       the interface of your own model
  Document      what your own data source yields

Each name is imported on first use, so `import ddiloco` does not import JAX.
"""

import importlib
import typing

if typing.TYPE_CHECKING:
  from ddiloco import configs, keras, transformers
  from ddiloco.api.comparison import Comparison, compare
  from ddiloco.api.params import load_params
  from ddiloco.api.simulation import LossCurve, Simulation, simulate
  from ddiloco.api.tables import load_tables
  from ddiloco.config import Config, ConfigError, NewerFormat
  from ddiloco.engine.ports import Program
  from ddiloco.lm.documents import Document
  from ddiloco.loop.island import Island, join
  from ddiloco.report.tables import Tables
  from ddiloco.store.interface import (
    DamagedCommit,
    DamagedRun,
    ExchangeError,
    ExchangeRefused,
  )

__version__ = "0.11.0"
__all__ = [
  "Comparison",
  "Config",
  "ConfigError",
  "DamagedCommit",
  "DamagedRun",
  "Document",
  "ExchangeError",
  "ExchangeRefused",
  "Island",
  "LossCurve",
  "NewerFormat",
  "Program",
  "Simulation",
  "Tables",
  "compare",
  "configs",
  "join",
  "load_params",
  "load_tables",
  "simulate",
]
# The module that defines each name.
_HOMES = {
  "Comparison": "ddiloco.api.comparison",
  "Config": "ddiloco.config",
  "ConfigError": "ddiloco.config",
  "DamagedCommit": "ddiloco.store.interface",
  "DamagedRun": "ddiloco.store.interface",
  "Document": "ddiloco.lm.documents",
  "ExchangeError": "ddiloco.store.interface",
  "ExchangeRefused": "ddiloco.store.interface",
  "Island": "ddiloco.loop.island",
  "LossCurve": "ddiloco.api.simulation",
  "NewerFormat": "ddiloco.config",
  "Program": "ddiloco.engine.ports",
  "Simulation": "ddiloco.api.simulation",
  "Tables": "ddiloco.report.tables",
  "compare": "ddiloco.api.comparison",
  "join": "ddiloco.loop.island",
  "load_params": "ddiloco.api.params",
  "load_tables": "ddiloco.api.tables",
  "simulate": "ddiloco.api.simulation",
}

if not typing.TYPE_CHECKING:  # else a type checker would accept every name

  def __getattr__(name: str) -> object:
    """Imports a name on first use: commands set up JAX before importing it."""
    if name in ("configs", "keras", "transformers"):
      return importlib.import_module(f"ddiloco.{name}")
    if name in _HOMES:
      return getattr(importlib.import_module(_HOMES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
  """The public names, also those that are not imported yet."""
  return sorted({*__all__, *(x for x in globals() if x.startswith("__"))})

"""Finds the shipped studies and their published results."""

import importlib
import json
import pathlib

from ..study import Study
from . import labels as labels_lib
from . import study_file
from .points import Results

_EXPERIMENTS = pathlib.Path(__file__).parents[1]
RESULTS = _EXPERIMENTS / "results"


def load(name: str) -> tuple[Study, str]:
  """A study by its name or its file's path, and its docstring."""
  if study_file.is_path(name):
    study, docstring = study_file.load(name)
  else:
    module = importlib.import_module(f"..studies.{name}", __package__)
    study, docstring = module.STUDY, module.__doc__ or ""
  claims = [labels_lib.worded(name, claim) for claim in study.claims]
  return study._replace(claims=claims), docstring


def names() -> list[str]:
  """All studies."""
  return sorted(path.stem for path in _EXPERIMENTS.glob("studies/[!_]*.py"))


def published(name: str) -> Results | None:
  """The results of a study that the project keeps."""
  if study_file.is_path(name):
    return None
  path = RESULTS / f"{name}.json"
  return json.loads(path.read_text("utf-8")) if path.exists() else None


def cost(results: Results | None) -> str:
  """Minutes of a core that a study's runs took, as far as they are known."""
  # A run that several points of the grid share was made only once.
  distinct = {
    (run.get("config_hash") or i, run.get("seed"), run.get("cpu_s"))
    for i, run in enumerate(results["runs"] if results else ())
  }
  times = [seconds for *_, seconds in distinct]
  minutes = sum(filter(None, times)) / 60
  return f"{'over ' * (None in times)}{minutes:.0f}" if minutes else ""

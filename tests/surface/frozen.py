"""Finds and imports the verbatim copies of programs that releases shipped.

The copies stand for a user's code, so never edit one. A release's folder has
only the files that changed since the release before it.
"""

import importlib.util
import pathlib
import subprocess
import sys

import pytest

FOLDER = pathlib.Path(__file__).parent
COMMITS = {
  "0.1.0": "3508e21",
  "0.2.0": "8e0dafd",
  "0.3.0": "3b38fda",
  "0.4.0": "4526cd51",
  "0.5.0": "779dc06c",
  "0.6.0": "1196600e",
  "0.7.0": "8cafb77c",
  "0.8.0": "41cf2259",
}
_SINCE_0_2_0, _SINCE_0_3_0 = list(COMMITS)[1:], list(COMMITS)[2:]
# For each copy, its original module and the releases for which it is tested.
# Release 0.2.0 replaced the computes of 0.1.0. Later computes for JAX import
# private modules, which a user's code may not rely on.
COPIES = {
  "null_arrays": ("ddiloco.engine.null_arrays", _SINCE_0_2_0),
  "null_compute": ("ddiloco.sim.compute", _SINCE_0_2_0),
  "learner_arrays": ("ddiloco.engine.learner_arrays", ["0.2.0"]),
  "syncer_arrays": ("ddiloco.engine.syncer_arrays", ["0.2.0"]),
  "compute": ("ddiloco.engine.compute", ["0.2.0"]),
  "byo_jax_config": ("experiments.byo_jax.config", COMMITS),
  "byo_jax_model": ("experiments.byo_jax.model", COMMITS),
  "byo_flax_config": ("experiments.byo_flax.config", COMMITS),
  "byo_flax_model": ("experiments.byo_flax.model", COMMITS),
  "jax_loop": ("experiments.own_loop.jax_loop", _SINCE_0_2_0),
  "flax_loop": ("experiments.own_loop.flax_loop", _SINCE_0_2_0),
  "nnx_loop": ("experiments.own_loop.nnx_loop", _SINCE_0_3_0),
  "sharded_loop": ("experiments.own_loop.sharded_loop", _SINCE_0_3_0),
}


def find(release, name):
  """Returns the path of a copy as the release had it."""
  releases = list(COMMITS)[: list(COMMITS).index(release) + 1]
  folders = [FOLDER / f"release_{x.replace('.', '_')}" for x in releases]
  return [path for x in folders for path in x.glob(f"{name}.py")][-1]


def find_module(release, name):
  return f"tests.surface.{find(release, name).parent.name}.{name}"


def list_releases(*names):
  """Returns the releases that added or changed one of these copies."""
  found = {}
  for release in COPIES[names[0]][1]:
    found.setdefault(tuple(find(release, x) for x in names), release)
  return list(found.values())


def load(release, *names):
  """Imports copies, which see the ones before them. Returns the last one."""
  # No module of the product may be imported while a copy replaces another.
  for name in names:
    importlib.import_module(COPIES[name][0])
  with pytest.MonkeyPatch.context() as patch:
    for name in names:
      spec = importlib.util.find_spec(find_module(release, name))
      module = importlib.util.module_from_spec(spec)
      spec.loader.exec_module(module)
      patch.setitem(sys.modules, COPIES[name][0], module)
  return module


def read_original(release, name):
  """Returns the release's file, or skips the test without the git history."""
  where = f"{COMMITS[release]}:{COPIES[name][0].replace('.', '/')}.py"
  try:
    return subprocess.check_output(["git", "show", where], cwd=FOLDER)
  except (OSError, subprocess.CalledProcessError):
    pytest.skip(f"this checkout's history lacks {where}")

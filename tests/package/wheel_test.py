"""An installed wheel does the main job, outside the checkout."""

import json
import shutil
import site
import subprocess
import sys
import venv

import pytest

from ddiloco import _cli
from ddiloco.engine.version import code_version
from tests.live.processes import DEADLINE_S, ROOT, environment
from tests.package.shadowing_test import HOSTILE, write

pytestmark = [pytest.mark.soak, pytest.mark.live]
SOURCES = "setup.py pyproject.toml MANIFEST.in README.md LICENSE".split()
TINY = (
  "--config.model.preset=dense_tiny --config.learners.count=2 "
  "--config.sync.num_fragments=2 --config.sync.interval_steps=4 "
  "--config.eval.sequences=8 --config.eval.prompt= --config.stop.rounds=8"
).split()
JOIN = """
import ddiloco, jax, jax.numpy as jnp

params = {"w": jnp.ones((4, 4)), "b": jnp.ones(4)}
sync = {"num_fragments": 2, "interval_steps": 4}
with ddiloco.join("joined", params, learner=0, sync=sync) as island:
  for _ in range(20):
    params = island.step(jax.tree.map(lambda x: 0.9 * x, params), tokens=1)
loaded = ddiloco.load_params("joined")
assert (loaded["w"] == island.params["w"]).all() and loaded["w"].max() < 1
"""


def run(folder, *command, code=0):
  variables = environment()
  variables.pop("PYTHONPATH", None)
  result = subprocess.run(
    list(map(str, command)),
    cwd=folder,
    env=variables,
    capture_output=True,
    text=True,
    timeout=2 * DEADLINE_S,
  )
  assert result.returncode == code, result.stdout + result.stderr
  return result.stdout + result.stderr


def install(folder):
  """Installs the wheel in a new environment that sees our dependencies."""
  source = folder / "source"
  caches = shutil.ignore_patterns("__pycache__")
  for name in ("ddiloco", "launch", "experiments"):
    shutil.copytree(ROOT / name, source / name, ignore=caches)
  for name in SOURCES:
    shutil.copy(ROOT / name, source)
  venv.create(folder / "env", symlinks=True)
  pip = (sys.executable, "-m", "pip")
  run(folder, *pip, "wheel", "--no-deps", "--wheel-dir=dist", source)
  (wheel,) = folder.glob("dist/*.whl")
  python = folder / "env/bin/python"
  run(folder, *pip, f"--python={python}", "install", "--no-deps", wheel)
  shutil.rmtree(source)
  (packages,) = folder.glob("env/lib/python*/site-packages")
  (packages / "dependencies.pth").write_text("\n".join(site.getsitepackages()))
  return python, packages


def sources(folder):
  return {x for x in folder.rglob("*") if "__pycache__" not in x.parts}


def test_the_installed_package(tmp_path):
  python, packages = install(tmp_path)
  command, home = python.with_name("ddiloco"), tmp_path / "home"
  home.mkdir()
  assert (packages / "ddiloco/py.typed").exists()
  assert (packages / "launch/scripts/slurm.sbatch").exists()
  assert not (packages / "experiments").exists()
  version = "from ddiloco.engine.version import *; print(code_version())"
  assert run(home, python, "-c", version) == f"{code_version()}\n"
  assert "--config:" in run(home, python, "-m", "launch.local", "--help")

  # Another package is installed over `launch`, and the user has both names.
  shutil.rmtree(packages / "launch")
  write(packages, {"launch/__init__.py": HOSTILE})
  write(home, {"launch.py": HOSTILE, "experiments/__init__.py": ""})
  installed = sources(packages)
  for name in _cli.NAMES:
    assert f"ddiloco {name}" in run(home, command, name, "--help", code=1)

  run(home, command, "local", "--config=quickstart", *TINY, "--workdir=runs/a")
  summary = json.loads((home / "runs/a/summary.json").read_text())
  assert summary["status"] == "completed" and summary["rounds"] == 8
  assert "8 rounds" in run(home, command, "report", "--workdir=runs/a")
  assert "holds no run" in run(home, command, "local", "--workdir=b", code=2)
  byo = ("--config", "byo_jax", "--config.stop.rounds=6", "--workdir=runs/byo")
  assert "6 rounds" in run(home, python, "-m", "ddiloco", "simulate", *byo)

  write(home, {"loop.py": JOIN, "experiments/__init__.py": HOSTILE})
  run(home, python, "loop.py")

  listed = run(home, command, "study", "--list")
  assert "\nmerge_rule: " in listed and "  holds  " in listed
  assert "needs a checkout" in run(home, command, "study", "--publish", code=1)
  short = ("--seeds=1", "--tokens=60000", "--jobs=1", "--output=runs/study")
  run(home, command, "study", "fragmentation", *short)
  results = json.loads((home / "runs/study/fragmentation.json").read_text())
  assert len(results["runs"]) > 1 and all(x["loss"] for x in results["runs"])
  assert sources(packages) == installed

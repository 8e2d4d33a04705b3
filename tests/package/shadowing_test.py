"""The project's modules and a user's of the same names do not get mixed up."""

import importlib.util
import json
import subprocess
import sys
import textwrap

import pytest

from ddiloco import _shipped
from ddiloco.cluster import supervisor
from ddiloco.config import from_dict
from tests.live.processes import DEADLINE_S, ROOT, environment

HOSTILE = "raise SystemExit(f'{__file__} was executed')\n"
# What the console script does. `-P` keeps the current directory off the path.
SCRIPT = ("-P", "-c", "from ddiloco.api.cli import main; main()")
PREPARE = """
import importlib.util
from ddiloco import _shipped
_shipped.prepare_imports()
"""


def write(folder, files):
  for name, text in files.items():
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(textwrap.dedent(text))


def python(folder, *arguments, path=ROOT):
  """The output of a Python process that ends well in a user's folder."""
  result = subprocess.run(
    [sys.executable, *map(str, arguments)],
    cwd=folder,
    env=environment(PYTHONPATH=str(path)),
    capture_output=True,
    text=True,
    timeout=2 * DEADLINE_S,
  )
  assert result.returncode == 0, result.stderr
  return result.stdout


@pytest.fixture(name="package_only")
def package_only_fixture(tmp_path_factory):
  """A path that has `ddiloco`, but neither `launch` nor `experiments`."""
  folder = tmp_path_factory.mktemp("site")
  (folder / "ddiloco").symlink_to(ROOT / "ddiloco")
  return folder


@pytest.mark.slow
def test_a_command_beside_the_users_modules(tmp_path):
  """They are found when the config imports them, and not used otherwise."""
  config = """
    import launch
    from ddiloco import configs

    def get_config():
      config = configs.get("flagship")
      config.seed = launch.SEED
      print("seed", config.seed)
      return config
  """
  files = {"launch.py": "SEED = 41", "experiments/__init__.py": HOSTILE}
  write(tmp_path, files | {"mine.py": config})
  flags = "--config=mine.py --islands=v6e:8x8 --exchange=gs://b/r --dry_run"
  flags += " --config.learners.batch_size=(64,) --nocheck_data"
  printed = python(tmp_path, *SCRIPT, "gke", *flags.split())
  assert "seed 41" in printed and "gcluster job submit" in printed


@pytest.mark.parametrize(
  "file",
  ["launch.py", "launch/mine.py", "experiments.py", "experiments/mine.py"],
)
def test_the_users_modules_are_found(tmp_path, file):
  write(tmp_path, {file: "print('mine')"})
  name = file.removesuffix(".py").replace("/", ".")
  code = f"{PREPARE}importlib.import_module({name!r})"
  assert python(tmp_path, "-P", "-c", code) == "mine\n"


@pytest.mark.parametrize(
  "files", [[], ["experiments/__init__.py"], ["experiments/studies/a.txt"]]
)
def test_shipped_experiments_fill_in(tmp_path, package_only, files):
  write(tmp_path, dict.fromkeys(files, ""))
  code = f"""{PREPARE}
print(importlib.util.find_spec("experiments.studies.learners").origin)"""
  found = python(tmp_path, "-c", code, path=package_only)
  assert found == f"{ROOT / 'experiments/studies/learners.py'}\n"


@pytest.mark.parametrize(
  "files, found",
  [
    ({"experiments.py": HOSTILE}, "ddiloco._experiments.studies"),
    ({"experiments/__init__.py": HOSTILE}, "ddiloco._experiments.studies"),
    ({"experiments/studies/a.txt": ""}, "ddiloco._experiments.studies"),
    ({"experiments/studies.py": ""}, "experiments.studies"),
  ],
)
def test_a_configs_module_is_the_users_only_by_its_full_name(
  tmp_path, package_only, files, found
):
  write(tmp_path, files)
  code = (
    f"{PREPARE}print(_shipped.import_module('experiments.studies').__name__)"
  )
  assert python(tmp_path, "-c", code, path=package_only) == f"{found}\n"


def test_loading_the_studies_runs_none_of_the_users_modules(tmp_path):
  """A run of one study loads all of them, to find the claims about it."""
  write(tmp_path, {"experiments.py": HOSTILE})
  load = """
from ddiloco._experiments._runner import catalogue
print(len([catalogue.load(name) for name in catalogue.names()]))
"""
  assert int(python(tmp_path, "-c", PREPARE + load)) > 1


def test_a_child_elsewhere_finds_the_launchers_modules(tmp_path, monkeypatch):
  """As on a Ray node, whose current directory is not the launcher's."""
  write(tmp_path, {"home/launch.py": "print('mine')", "node/other.txt": ""})
  monkeypatch.setenv(_shipped.USER_PATH_VARIABLE, str(tmp_path / "home"))
  assert python(tmp_path / "node", "-c", f"{PREPARE}import launch") == "mine\n"


def test_roles_are_started_by_private_names(tmp_path):
  config = from_dict({"stop": {"rounds": 1}})
  modules = {
    role.arguments[1] for role in supervisor.roles(config, tmp_path, ())
  }
  assert {importlib.util.find_spec(name).origin for name in modules} == {
    str(ROOT / "launch" / f"{name}.py")
    for name in ("syncer", "learner", "evaluate")
  }
  assert all(name.startswith("ddiloco.") for name in modules)


def test_children_ignore_another_ddiloco_in_the_folder(tmp_path, monkeypatch):
  write(tmp_path, {"ddiloco/__init__.py": HOSTILE})
  monkeypatch.chdir(tmp_path)
  _, *options = _shipped.python()
  assert "ddiloco 0." in python(
    tmp_path, *options, "-m", "ddiloco", "--version"
  )
  monkeypatch.syspath_prepend(tmp_path)
  with _shipped.spawning():
    assert str(tmp_path) not in sys.path
  assert sys.path[0] == str(tmp_path)


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_an_island_of_two_processes_finds_the_users_data(tmp_path):
  """The supervisor, its forks and the island's follower all use `launch.py`."""
  data = """
    import ddiloco

    def read(config):
      for i in range(60):
        yield ddiloco.Document(str(i), f"{i} and {i * i}. ".encode() * 400)
  """
  write(tmp_path, {"launch.py": data, "experiments/__init__.py": HOSTILE})
  changes = {
    "data.source": "launch:read",
    "data.shards": 1,
    "learners.count": 1,
    "learners.devices": "(2,)",
    "learners.processes": "(2,)",
    "model.preset": "dense_tiny",
    "sync.num_fragments": 2,
    "sync.interval_steps": 4,
    "eval.sequences": 8,
    "eval.prompt": "",
    "stop.rounds": 4,
  }
  flags = [f"--config.{key}={value}" for key, value in changes.items()]
  python(
    tmp_path, *SCRIPT, "local", "--config=quickstart", *flags, "--workdir=a"
  )
  summary = json.loads((tmp_path / "a/summary.json").read_text())
  assert summary["status"] == "completed" and summary["eval"]["loss"] > 0


@pytest.mark.parametrize(
  "module, function",
  [
    ("experiments._own_script.drawn", "build"),
    ("experiments._paper.literal", "close_at_quorum"),
    ("experiments._workloads.faulty_program", "build"),
    ("experiments._workloads.program", "build"),
  ],
)
def test_a_stored_config_may_name_a_moved_function(module, function):
  assert callable(getattr(_shipped.import_module(module), function))

"""What the user docs show still exists, and can be called as they show it."""

import configparser
import importlib.util
import inspect
import json
import pathlib
import pkgutil
import subprocess
import sys

import pytest

import ddiloco
from ddiloco import configs
from ddiloco.config import keys
from ddiloco.engine.plugins import importing
from tests.live import processes

DOCUMENTED = configparser.ConfigParser()
DOCUMENTED.optionxform = str  # Names keep their case.
DOCUMENTED.read(pathlib.Path(__file__).with_name("documented.ini"))
ADVICE = (
  "Programs that follow the user docs would break. If users gain from that, "
  "put the upgrade step into the changelog, and change documented.ini."
)
# Commands define global flags, so they are read in a process of their own.
PRINT_FLAGS = """
import json
from ddiloco.api import cli as _cli
from docs._reference import commands
helps = {name: commands._read_help(name) for name in _cli.NAMES}
print(json.dumps({k: [x.name for x in v.flags] for k, v in helps.items()}))
"""


def list_pairs(section):
  lines = DOCUMENTED[section].items()
  return [(owner, name) for owner, names in lines for name in names.split()]


def exists(owner, name):
  try:
    pkgutil.resolve_name(f"{owner}.{name}")
  except AttributeError:  # A field need not have a default.
    return name in inspect.get_annotations(pkgutil.resolve_name(owner))
  return True


def accepts(function, documented):
  """Whether the calls with the fewest and the most arguments still bind."""
  signature = inspect.signature(function)
  kinds = [x.kind for x in signature.parameters.values()]
  if "**" in documented and inspect.Parameter.VAR_KEYWORD not in kinds:
    return False
  documented = [x for x in documented if x != "**"]
  ordered = [x.rstrip("?") for x in documented if "=" not in x]
  if list(signature.parameters)[: len(ordered)] != ordered:
    return False
  for given in documented, [x for x in documented if "?" not in x]:
    by_keyword = {x.rstrip("=?"): None for x in given if "=" in x}
    try:
      signature.bind(*(None for x in given if "=" not in x), **by_keyword)
    except TypeError:
      return False
  # `**settings` would take any keyword.
  return all(x.rstrip("=?") in signature.parameters for x in documented)


@pytest.mark.slow
def test_names_and_arguments():
  assert not [x for x in list_pairs("names") if not exists(*x)], ADVICE
  changed = [
    name
    for name, arguments in DOCUMENTED["arguments"].items()
    if not accepts(pkgutil.resolve_name(name), arguments.split())
  ]
  assert not changed, ADVICE


@pytest.mark.parametrize(
  "function, is_accepted",
  [
    (lambda a, b=0, new=0, *, c=0: None, True),
    (lambda b, a=0, *, c=0: None, False),
    (lambda a, b, *, c=0: None, False),
    (lambda a, b=0, *, c=0, new: None, False),
    (lambda a, b=0, **settings: None, False),
  ],
)
def test_a_changed_signature_is_noticed(function, is_accepted):
  assert accepts(function, ["a", "b?", "c=?"]) == is_accepted


def test_lost_settings_are_noticed():
  assert accepts(lambda a, **settings: None, ["a", "**"])
  assert not accepts(lambda a: None, ["a", "**"])


@pytest.mark.slow
@pytest.mark.torch
@pytest.mark.parametrize("name", DOCUMENTED["callbacks"])
def test_callbacks(name):
  pytest.importorskip("torch")
  callback = pkgutil.resolve_name(name)
  assert accepts(callback, DOCUMENTED["callbacks"][name].split()), ADVICE
  assert hasattr(callback, "island"), ADVICE


def test_errors():
  for name, base in list_pairs("errors"):
    assert issubclass(getattr(ddiloco, name), pkgutil.resolve_name(base)), (
      ADVICE
    )
  assert ddiloco.DamagedCommit(7, "damaged").round == 7, ADVICE


@pytest.mark.slow
def test_commands_and_flags():
  output = subprocess.check_output(
    [sys.executable, "-c", PRINT_FLAGS],
    cwd=processes.ROOT,
    env=processes.environment(),
  )
  found = {(k, x) for k, names in json.loads(output).items() for x in names}
  documented = {(command, f"`--{x}`") for command, x in list_pairs("flags")}
  assert not documented - found, ADVICE


@pytest.mark.parametrize(
  "name", ["ddiloco.live.own_loop:build", "ddiloco._rehearsal.program:build"]
)
def test_programs_that_stored_configs_name_still_load(name):
  assert not importing.not_allowed({"program": name})
  build = importing.load_function("program", name)
  assert accepts(build, ["config", "learner", "cache_dir="])


def test_config_keys():
  names = {
    f"{group}.{x}".removeprefix("top.") for group, x in list_pairs("keys")
  }
  assert not names - keys.KEYS.keys(), ADVICE


def test_shipped_configs_studies_and_scripts():
  shipped = {
    kind: names.split() for kind, names in DOCUMENTED["shipped"].items()
  }
  assert not set(shipped["configs"]) - set(configs.names()), ADVICE
  assert all(map(configs.get, shipped["variants"])), ADVICE
  studies = [f"experiments.studies.{name}" for name in shipped["studies"]]
  modules = [*studies, *shipped["scripts"]]
  assert not [x for x in modules if not importlib.util.find_spec(x)], ADVICE

"""Finds the commands, config keys and results of the current folder's project.

`tests.surface.interface` runs this file in a source tree, which may be that of
a release, so it imports nothing from `tests`. It reads the interface of an
earlier release as JSON from standard input, and writes this tree's to the file
that its argument names.
"""

import ast
import contextlib
import importlib
import io
import json
import multiprocessing
import pathlib
import re
import runpy
import sys
import tempfile
import typing
from collections.abc import Callable, Iterator
from typing import Any

from absl import flags

_PACKAGES = ("ddiloco", "launch", "experiments")
_OPTIONAL = ("peft", "torch", "transformers")  # Some examples import them.
# Each numeric key is tried with these values.
_NUMBERS = (-1, 0, 0.001, 0.5, 1, 2, 8, 1024)
# Objects of summary.json whose keys depend on what happened in the run.
_COUNTERS = ("tokens_lost", "lost", "rejected")
_TINY_RUN = {
  "model.width": 16,
  "model.layers": 1,
  "model.hidden": 32,
  "learners.count": 2,
  "sync.num_fragments": 2,
  "sync.interval_steps": 4,
  "stop.rounds": 24,
  "eval.sequences": 8,
  "eval.prompt": "",
  # The outlier causes a warning, so that the summary has one.
  "faults": "at round 4 kill learner 1 for 0.1s; "
  "at round 16 outlier learner 0 by 1000x",
}


def _in_fork(function: Callable[..., Any], *arguments: Any) -> Any:
  """Commands define global flags, so each needs a process of its own."""
  with multiprocessing.get_context("fork").Pool(1) as pool:
    return pool.apply(function, arguments)


def _exit_code(module: str, *arguments: str) -> tuple[int, str]:
  """Runs a command, and returns its exit code and its messages."""
  sys.argv = [module, *arguments]
  messages = io.StringIO()
  with (
    contextlib.redirect_stdout(messages),
    contextlib.redirect_stderr(messages),
  ):
    try:
      runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as end:
      code = int(end.code or 0) if not isinstance(end.code, str) else 1
      return code, messages.getvalue()
  return 0, messages.getvalue()


def _command(module: str) -> dict[str, Any]:
  """Each flag's type and choices, and the exit code for an unknown flag."""
  before = set(sys.modules)
  importlib.import_module(module)
  found = {
    flag.name: [flag.flag_type(), *getattr(flag.parser, "enum_values", ())]
    for owner, defined in flags.FLAGS.flags_by_module_dict().items()
    if owner.partition(".")[0] in _PACKAGES
    for flag in defined
  }
  if not found:  # it would ignore an unknown flag, and start its work
    return {"flags": {}}
  # Forget the import: running the command defines its flags again.
  flags.FLAGS.remove_flag_values(found)
  for name in sys.modules.keys() - before:
    if name.partition(".")[0] in _PACKAGES:
      del sys.modules[name]
  code, _ = _exit_code(module, "--no_such_flag")
  return {"flags": found, "usage_error": code}


def commands() -> dict[str, dict[str, Any]]:
  """The flags of each public module that can be run with `python -m`."""
  found = {}
  for package in _PACKAGES:
    for path in sorted(pathlib.Path(package).rglob("*.py")):
      module = ".".join(path.with_suffix("").parts)
      runnable = 'if __name__ == "__main__":' in path.read_text("utf-8")
      if runnable and "._" not in module:
        try:
          found[module] = _in_fork(_command, module)
        except ModuleNotFoundError as error:
          # If a release had this command, it now counts as removed.
          if error.name not in _OPTIONAL:
            raise
  return found


def exit_codes() -> dict[str, int]:
  """The number of each exit code."""
  from ddiloco.types import Exit

  return {name: int(code) for name, code in Exit.__members__.items()}


def config_keys(earlier: dict[str, Any]) -> dict[str, dict[str, Any]]:
  """Each key's type, and the values that it allows of those that are tried."""
  from ddiloco.config import Config, algorithms, keys, presets

  named = {"algorithm": algorithms.ALGORITHMS, "model.preset": presets.PRESETS}
  scope, found = keys.scope(Config()), {}
  for name, key in keys.KEYS.items():
    many = isinstance(key.default, tuple)
    default = key.default[0] if many else key.default
    kind = str if isinstance(default, str) else type(default)
    if default is None:  # The key is unset by default.
      group, _, field = name.partition(".")
      hints = typing.get_type_hints(type(getattr(Config(), group)))
      kind, _ = typing.get_args(hints[field])
    choices = list(key.choices or named.get(name, ()))
    tried = [*choices, *earlier.get(name, {}).get("values", ())]
    if listed := re.match(r"x in \((.*?)\)", key.bound):
      tried += re.findall(r"'(\w+)'", listed[1])
    if kind in (int, float):
      tried += [x for x in _NUMBERS if kind is float or isinstance(x, int)]
    found[name] = {
      "type": f"tuple of {kind.__name__}" if many else kind.__name__,
      "resumable": key.resumable,
      "values": [
        value
        for value in dict.fromkeys(tried)
        if isinstance(value, str) == (kind is str)
        and (not choices or value in choices)
        and keys.evaluate(key.bound or "True", scope, value)
      ],
    }
  return found


def extras() -> list[str]:
  """The extras that setup.py declares."""
  for node in ast.walk(ast.parse(pathlib.Path("setup.py").read_text("utf-8"))):
    match node:
      case ast.keyword(arg="extras_require", value=ast.Dict(keys=names)):
        return sorted(ast.literal_eval(name) for name in names)
  sys.exit("setup.py must give extras_require as a dict with literal keys.")


def summary_keys() -> dict[str, str]:
  """The keys of summary.json and their types, after training a tiny model."""
  with tempfile.TemporaryDirectory() as workdir:
    code, messages = _in_fork(
      _exit_code,
      "launch.simulate",
      "--config=experiments/quickstart/config.py",
      f"--workdir={workdir}",
      *(f"--config.{key}={value}" for key, value in _TINY_RUN.items()),
    )
    if code:
      sys.exit(f"launch.simulate ended with exit code {code}:\n{messages}")
    summary = json.loads(pathlib.Path(workdir, "summary.json").read_text())
  return dict(sorted(_leaves(summary, "")))


def _leaves(value: Any, path: str) -> Iterator[tuple[str, str]]:
  """List indices and learners' numbers appear as `*` in the paths."""
  if path:
    kinds = {int: "number", float: "number", type(None): "null"}
    yield path, kinds.get(type(value), type(value).__name__)
  if isinstance(value, list):
    for item in value:
      yield from _leaves(item, f"{path}.*")
  elif isinstance(value, dict) and path.rpartition(".")[2] not in _COUNTERS:
    for key, item in value.items():
      name = "*" if key.isdigit() else key
      yield from _leaves(item, f"{path}.{name}" if path else name)


def main() -> None:
  """Writes what it finds."""
  earlier = json.load(sys.stdin)
  sys.dont_write_bytecode = False  # else every fork compiles the same modules
  # Once for all forks. No device is used before the fork that trains.
  for slow in ("ddiloco.lm.program", "ddiloco.live.workdir", "scipy.stats"):
    importlib.import_module(slow)
  found = {
    "commands": commands(),
    "exit_codes": exit_codes(),
    "config_keys": config_keys(earlier.get("config_keys", {})),
    "extras": extras(),
    "summary_keys": summary_keys(),
  }
  pathlib.Path(sys.argv[1]).write_text(json.dumps(found), "utf-8")


if __name__ == "__main__":
  main()

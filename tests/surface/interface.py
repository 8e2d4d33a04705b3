"""Compares commands, flags, exit codes, config keys, extras and results."""

import json
import os
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

Interface = dict[str, Any]  # what probe.py writes

_PROBE = pathlib.Path(__file__).with_name("probe.py")
# Changes of type after which every old value is still accepted.
_WIDER = {("int", "float"), ("string enum", "string")}


def read(root: pathlib.Path, released: Interface | None = None) -> Interface:
  """Returns the interface of the source tree at `root`.

  Config keys are also tried with the values that `released` allowed.
  """
  with tempfile.TemporaryDirectory() as folder:
    output = pathlib.Path(folder, "interface.json")
    subprocess.run(
      [sys.executable, "-P", _PROBE, output],
      cwd=root,
      env=os.environ | {"PYTHONPATH": str(root), "JAX_PLATFORMS": "cpu"},
      input=json.dumps(released or {}),
      text=True,
      check=True,
      timeout=500,
    )
    return json.loads(output.read_text("utf-8"))


def breaks(released: Interface, current: Interface) -> Iterator[str]:
  """Names what `current` no longer offers of a release."""
  sections = {
    "commands": ("the command", _command_changes),
    "exit_codes": ("the exit code", _number_changes),
    "config_keys": ("the config key", _key_changes),
    "summary_keys": ("summary.json's key", _summary_changes),
  }
  for section, (what, changes) in sections.items():
    for name, old in released[section].items():
      if name not in current[section]:
        yield f"{what} {name} was removed"
        continue
      for change in changes(old, current[section][name]):
        yield f"{what} {name}: {change}"
  for extra in released["extras"]:
    if extra not in current["extras"]:
      yield f"the extra {extra} was removed"


def _type_changes(old: str, new: str) -> Iterator[str]:
  if old != new and (old, new) not in _WIDER:
    yield f"changed its type from {old} to {new}"


def _number_changes(old: int, new: int | None) -> Iterator[str]:
  if old != new:
    yield f"changed from {old} to {new}"


def _command_changes(old: Interface, new: Interface) -> Iterator[str]:
  for name, (kind, *choices) in old["flags"].items():
    if name not in new["flags"]:
      yield f"--{name} was removed"
      continue
    new_kind, *new_choices = new["flags"][name]
    for change in _type_changes(kind, new_kind):
      yield f"--{name} {change}"
    for choice in choices:
      if new_choices and choice not in new_choices:
        yield f"--{name} no longer allows {choice!r}"
  if "usage_error" in old:
    for change in _number_changes(old["usage_error"], new.get("usage_error")):
      yield f"the exit code for an unknown flag {change}"


def _key_changes(old: Interface, new: Interface) -> Iterator[str]:
  yield from _type_changes(old["type"], new["type"])
  for value in old["values"]:
    if value not in new["values"]:
      yield f"no longer allows {value!r}"
  if old["resumable"] and not new["resumable"]:
    yield "may no longer change when a run is resumed"


def _summary_changes(old: str, new: str) -> Iterator[str]:
  if old != "null":  # which says nothing about the type
    yield from _type_changes(old, new)

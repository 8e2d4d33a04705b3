"""Which changes of commands, config keys and results count as breaks."""

import copy

import pytest

from tests.surface import interface

RELEASED = {
  "commands": {
    "run": {
      "flags": {"n": ["int"], "mode": ["string enum", "a", "b"]},
      "usage_error": 2,
    }
  },
  "exit_codes": {"STOPPED": 4},
  "config_keys": {"k": {"type": "int", "resumable": True, "values": [0, 1]}},
  "extras": ["tpu"],
  "summary_keys": {"loss": "number", "mfu": "null"},
}
REMOVED = object()


def breaks(path, value):
  current = parent = copy.deepcopy(RELEASED)
  *parents, name = path.split("/")
  for key in parents:
    parent = parent[key]
  if value is REMOVED:
    del parent[name]
  else:
    parent[name] = value
  return list(interface.breaks(RELEASED, current))


@pytest.mark.parametrize(
  "path, value, message",
  [
    ("commands/run", REMOVED, "the command run was removed"),
    ("commands/run/flags/n", REMOVED, "run: --n was removed"),
    ("commands/run/flags/n", ["bool"], "--n changed its type from int to bool"),
    ("commands/run/flags/mode", ["string enum", "a"], "no longer allows 'b'"),
    ("commands/run/usage_error", 1, "unknown flag changed from 2 to 1"),
    ("exit_codes/STOPPED", REMOVED, "the exit code STOPPED was removed"),
    ("exit_codes/STOPPED", 5, "STOPPED: changed from 4 to 5"),
    ("config_keys/k", REMOVED, "the config key k was removed"),
    ("config_keys/k/type", "str", "k: changed its type from int to str"),
    ("config_keys/k/values", [1], "k: no longer allows 0"),
    ("config_keys/k/resumable", False, "k: may no longer change"),
    ("extras", [], "the extra tpu was removed"),
    ("summary_keys/loss", REMOVED, "summary.json's key loss was removed"),
    ("summary_keys/loss", "str", "loss: changed its type from number to str"),
  ],
)
def test_a_break_is_named(path, value, message):
  (found,) = breaks(path, value)
  assert message in found


@pytest.mark.parametrize(
  "path, value",
  [
    ("commands/other", {"flags": {}}),
    ("commands/run/flags/other", ["bool"]),
    ("commands/run/flags/n", ["float"]),
    ("commands/run/flags/mode", ["string enum", "a", "b", "c"]),
    ("commands/run/flags/mode", ["string"]),
    ("exit_codes/NEWER", 6),
    ("config_keys/k/values", [0, 1, 2]),
    ("extras", ["gpu", "tpu"]),
    ("summary_keys/mfu", "number"),
    ("summary_keys/other", "str"),
  ],
)
def test_a_compatible_change_passes(path, value):
  assert breaks(path, value) == []

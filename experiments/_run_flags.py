"""Lets one process simulate several runs, each with its own flags."""

from collections.abc import Sequence

from absl import flags


def set_flags(command: Sequence[str]) -> None:
  """Gives this process a run's flags, and none that an earlier run had."""
  from ddiloco._launch import faults, simulate  # type: ignore[attr-defined]

  for flag in faults.FAULTS, simulate.COMPUTE:
    flags.FLAGS[flag.name].unparse()
  flags.FLAGS(["simulate", *list_others(command)])


def list_others(arguments: Sequence[str]) -> list[str]:
  """Returns the flags that are not part of the config."""
  return [flag for flag in arguments if not flag.startswith("--config")]

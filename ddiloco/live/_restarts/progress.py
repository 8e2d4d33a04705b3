"""Lets a process tell its launcher that it has made progress.

A learner has when one of its updates is merged, a syncer when it commits a
round, and the evaluator when it records a result. Steps alone do not count,
because the run gains nothing from a learner that crashes before it is merged.

The launcher names a file in the environment, and the process creates it. Unlike
an exit code, that survives SIGKILL, and unlike a pipe, it works through `srun`.
A second file exists while a process that was asked to stop saves its state.

Time spent compiling, downloading or waiting as a standby is not progress.
"""

import contextlib
import dataclasses
import os
import pathlib

VARIABLE = "DDILOCO_PROGRESS_FILE"
_SAVING_VARIABLE = "DDILOCO_SAVING_FILE"


@dataclasses.dataclass(frozen=True)
class Marker:
  """An empty file by which a process tells its launcher something."""

  path: pathlib.Path
  variable: str = VARIABLE

  @property
  def environment(self) -> dict[str, str]:
    """The variables that make a process report to this marker."""
    return {self.variable: str(self.path.absolute())}

  def set(self) -> None:
    """Creates the file. A failure of the disk must not stop training."""
    with contextlib.suppress(OSError):
      self.path.parent.mkdir(parents=True, exist_ok=True)
      self.path.touch()

  def clear(self) -> bool:
    """Removes the file, and returns whether it was there."""
    try:
      self.path.unlink()
    except OSError:
      return False
    return True

  def update(self, is_set: bool) -> None:
    """Creates or removes the file."""
    if is_set:
      self.set()
    else:
      self.clear()

  def is_set(self) -> bool:
    """Whether the file exists."""
    return os.path.exists(self.path)


def get_saving_marker(log: pathlib.Path, suffix: str = ".saving") -> Marker:
  """Returns the marker with which the process of a log asks for more time."""
  return Marker(log.with_suffix(suffix), _SAVING_VARIABLE)


def take_saving_marker() -> Marker | None:
  """Returns this process's marker, which its children then do not inherit."""
  path = os.environ.pop(_SAVING_VARIABLE, None)
  return Marker(pathlib.Path(path), _SAVING_VARIABLE) if path else None


def report() -> None:
  """Tells this process's launcher, if any. Only the first call does I/O."""
  if path := os.environ.pop(VARIABLE, None):
    Marker(pathlib.Path(path)).set()

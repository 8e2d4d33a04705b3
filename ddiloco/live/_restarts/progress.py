"""Lets a process tell its launcher that it has made progress.

A learner has when one of its updates is merged, a syncer when it commits a
round, and the evaluator when it records a result. Steps alone do not count,
because the run gains nothing from a learner that crashes before it is merged.

The launcher names a file in the environment, and the process creates it. Unlike
an exit code, that survives SIGKILL, and unlike a pipe, it works through `srun`.
"""

import contextlib
import dataclasses
import os
import pathlib

VARIABLE = "DDILOCO_PROGRESS_FILE"


@dataclasses.dataclass(frozen=True)
class Marker:
  """An empty file that exists once a process has made progress."""

  path: pathlib.Path

  @property
  def environment(self) -> dict[str, str]:
    """The variables that make a process report to this marker."""
    return {VARIABLE: str(self.path.absolute())}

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


def report() -> None:
  """Tells this process's launcher, if any. Only the first call does I/O."""
  if path := os.environ.pop(VARIABLE, None):
    Marker(pathlib.Path(path)).set()

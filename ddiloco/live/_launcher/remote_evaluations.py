"""Copies an evaluator's results to a launcher that has another disk."""

import contextlib
import pathlib
from collections.abc import Iterable, Mapping

from ddiloco.report import _numbering
from ddiloco.report.workdir import (
  EVALUATIONS,
  append_line,
  evaluated_rounds,
  read_lines,
)

Result = Mapping[str, object]


class Source:
  """The results in the workdir of the evaluator's node."""

  def __init__(self, workdir: pathlib.Path) -> None:
    self._path = workdir / EVALUATIONS
    self._size = self._count = 0  # the bytes and results that it has read

  def read_new(self) -> list[Result]:
    """Returns the results that it has not returned before."""
    size = self._path.stat().st_size if self._path.exists() else 0
    if size == self._size:
      return []
    results, count = read_lines(self._path, []), self._count
    self._size, self._count = size, len(results)
    return [*results[count:]]


def add_missing(workdir: pathlib.Path, results: Iterable[Result]) -> None:
  """Appends the rounds that a workdir lacks; on a shared disk, it has all."""
  known = evaluated_rounds(workdir)
  for result in results:
    t = _numbering.get_global_step(result)
    is_merged = result.get("of", "syncer") == "syncer" and "tasks" not in result
    if is_merged and type(t) is int and t not in known:
      with contextlib.suppress(OSError):  # The console reports a full disk.
        append_line(workdir / EVALUATIONS, result)

"""What the benchmarks of release 0.1.0 share: their runs and result format."""

import json
import math
import pathlib
import statistics
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from absl import app, flags

from ddiloco import _shipped
from ddiloco.live.workdir import exchange_url, open_exchange
from ddiloco.report import run as run_lib

from .. import _compat

_OUTPUT = flags.DEFINE_string("output", "", "File for the results, as JSON.")


class Result(NamedTuple):
  """A median with its 95% interval, and the target for it."""

  name: str
  value: float
  low: float
  high: float
  n: int
  unit: str
  target: float
  met: bool
  within_noise: bool  # the interval contains the target

  def __str__(self) -> str:
    verdict = "met" if self.met else "MISSED"
    verdict += ", within noise" if self.within_noise else ""
    return (
      f"{self.name:<52} {self.value:>9} {self.unit:<7} [{self.low}, "
      f"{self.high}] n={self.n}  target {self.target}: {verdict}"
    )


def result(
  name: str,
  values: Sequence[float],
  unit: str,
  target: float,
  *,
  at_least: bool = False,
) -> Result:
  """Compares the median with an upper bound, or with `at_least` a lower one."""
  if not values:
    raise ValueError(f"{name}: the run gave nothing to measure.")
  ordered, n, median = sorted(values), len(values), statistics.median(values)
  half = 0.98 * math.sqrt(n)  # from order statistics, for any distribution
  low = ordered[max(math.floor(n / 2 - half), 0)]
  high = ordered[min(math.ceil(n / 2 + half), n - 1)]
  return Result(
    name,
    round(median, 4),
    round(low, 4),
    round(high, 4),
    n,
    unit,
    target,
    met=median >= target if at_least else median <= target,
    within_noise=low < target <= high if at_least else low <= target < high,
  )


def ddiloco_command(command: str, *arguments: str) -> list[str]:
  """The command line of `ddiloco COMMAND`."""
  return [*_shipped.python(), "-m", "ddiloco", command, *arguments]


def run_to_end(command: str, *arguments: str) -> None:
  """Runs `ddiloco COMMAND`; raises `RuntimeError` if it fails."""
  line = ddiloco_command(command, *arguments)
  if code := subprocess.call(line, stdout=subprocess.DEVNULL):
    raise RuntimeError(f"ddiloco {command} ended with exit code {code}.")


def read_run(workdir: pathlib.Path) -> run_lib.Run:
  """What the event logs of a workdir's run have recorded."""
  return run_lib.load(open_exchange(exchange_url(workdir, "")), workdir)


def command(
  measure: Callable[[pathlib.Path], Iterable[Result]], successor: str
) -> None:
  """Runs a benchmark in a temporary folder, and publishes its results."""

  def main() -> None:
    output = pathlib.Path(_OUTPUT.value)
    if _OUTPUT.value and (output.is_dir() or not output.parent.is_dir()):
      raise app.UsageError("--output must name a file in an existing folder.")
    with tempfile.TemporaryDirectory() as folder:
      results = list(measure(pathlib.Path(folder)))
    print(*results, sep="\n")
    if _OUTPUT.value:
      targets = [item._asdict() for item in results]
      output.write_text(json.dumps({"targets": targets}, indent=2) + "\n")

  _compat.command(main, successor)

"""Times a syncer's round on all cores, beside a memory copy.

  python -m experiments.perf.cores [--baseline=CHECKOUT] [--layers=48]

The fragment is the most frequent one of `experiments/flagship`, with
48 x 3840 x 665 parameters. A round checks four int4 updates in parallel, merges
them by their gradient magnitudes, takes the default outer step with its
spectral step, encodes it as int4, and computes all checksums.

The rounds take turns with one thread that copies the fragment. Figures are
medians of nine turns, after three warm-up turns. To test a change, the command
also times the round of another checkout, or else that of the last release.

The share of the figures is the CPU time of the cosines and the outer step's
norm, taken alone, over that of a round, which includes them.

The serial share s follows from Amdahl's law on n cores:
wall time = CPU time x (s + (1 - s) / n). Any time in which a core is idle or
runs another process counts as serial, so the machine must be otherwise idle.
The benchmark needs Linux, at least two cores and 10 GB of memory.

The planner assumes the published round. It is the slowest of three runs on
shared EPYCs, which took 31 to 40 ns for each parameter, with serial shares of
10% to 15%.
"""

import contextlib
import json
import math
import os
import pathlib
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence

import numpy as np
from absl import app, flags

from ddiloco.algo import codecs
from ddiloco.algo.agreement import Meter
from ddiloco.algo.coders import Shape
from ddiloco.algo.partition import choose_grid
from ddiloco.config import from_dict
from ddiloco.engine import loading
from experiments.flagship import config as flagship
from experiments.perf import _baseline, _rounds
from experiments.perf._rounds import Timing
from experiments.perf.targets import Table, Target, command

BASELINE = flags.DEFINE_string("baseline", "", _baseline.HELP)
LAYERS = flags.DEFINE_integer(
  "layers", 48, "Number of layers in the fragment.", lower_bound=1
)
_WARM_TURNS, _TIMED_TURNS = 3, 9


@contextlib.contextmanager
def _start_syncer(
  checkout: pathlib.Path, shape: Shape
) -> Iterator[Callable[[], Timing]]:
  """Yields a function that times the next round of a checkout's syncer."""
  with subprocess.Popen(
    [sys.executable, "-B", "-m", _rounds.__name__, *map(str, shape)],
    cwd=checkout,
    env={**os.environ, "PYTHONPATH": str(checkout), "JAX_PLATFORMS": "cpu"},
    stdin=subprocess.PIPE,
    stdout=subprocess.PIPE,
    text=True,
  ) as process:

    def time_round() -> Timing:
      assert process.stdout is not None
      print(file=process.stdin, flush=True)
      if not (line := process.stdout.readline()):
        raise RuntimeError(f"the syncer of {checkout} failed; see above")
      return Timing(*json.loads(line))

    yield time_round


def _time_copy(target: np.ndarray, source: np.ndarray) -> Timing:
  wall_s, cpu_s = time.perf_counter(), time.process_time()
  np.copyto(target, source)
  return Timing(time.perf_counter() - wall_s, time.process_time() - cpu_s, "")


def _make_figures_timer(
  old: np.ndarray, new: np.ndarray
) -> Callable[[int], float]:
  """Returns a function that gives the CPU seconds of round t's figures."""
  config, shapes = from_dict(flagship.get_config().to_dict()), (old.shape,)
  codec = loading.make_codec(config)
  meter = Meter(codec, shapes, choose_grid([shapes], config.codec.block_size))
  update = _rounds.make_payload(codec, shapes)
  specs = codec.payload_spec(shapes)
  payloads = [codecs.unpack(specs, bytes(bytearray(update))) for _ in range(4)]

  def time_figures(t: int) -> float:
    cpu_s, sample = time.process_time(), meter.draw(t)
    meter.compare(sample, payloads, [new])
    meter.sum_step_squares(sample, [old], [new])
    return time.process_time() - cpu_s

  return time_figures


def _serial_percent(timings: Sequence[Timing], cores: int) -> float:
  shares = ((cores * x.wall_s / x.cpu_s - 1) / (cores - 1) for x in timings)
  return 100 * statistics.median(shares)


def _wall_ratio(above: Sequence[Timing], below: Sequence[Timing]) -> float:
  pairs = zip(above, below, strict=True)
  return statistics.median(x.wall_s / y.wall_s for x, y in pairs)


def measure(folder: pathlib.Path) -> Iterator[Target | Table]:
  """The ratios and the serial shares, and the times behind them."""
  shape, cores = (LAYERS.value, 3840, 665), len(os.sched_getaffinity(0))
  if cores < 2:
    raise app.UsageError("The serial share needs at least two cores.")
  copied = np.ones((2, *shape), np.float32)
  with (
    _start_syncer(
      _baseline.find(BASELINE.value, folder), shape
    ) as time_baseline,
    _start_syncer(_baseline.ROOT, shape) as time_current,
  ):
    turns = [
      (time_baseline(), time_current(), _time_copy(*copied))
      for _ in range(_WARM_TURNS + _TIMED_TURNS)
    ]
  time_figures = _make_figures_timer(*copied)
  figures_s = statistics.median(map(time_figures, range(len(turns))))
  old, new, copies = zip(*turns[_WARM_TURNS:], strict=True)
  differing = sum(x.checksum != y.checksum for x, y, _ in turns)
  yield Target("speed-up over the baseline", _wall_ratio(old, new))
  yield Target("serial share, %", _serial_percent(new, cores), at_most=10)
  yield Target("serial share of the baseline, %", _serial_percent(old, cores))
  yield Target("rounds with other bits than the baseline", differing)
  round_s = statistics.median(x.cpu_s for x in new)
  yield Target("share of the figures, %", 100 * figures_s / round_s, at_most=5)
  head = f"{_rounds.format_shapes([shape])} on {cores} cores"
  table: Table = [[head, "wall s", "CPU s", "CPU ns per parameter", "copies"]]
  for name, timings in ("round", new), ("baseline", old), ("copy", copies):
    wall_s = statistics.median(x.wall_s for x in timings)
    cpu_s = statistics.median(x.cpu_s for x in timings)
    cpu_ns = 1e9 * cpu_s / math.prod(shape)
    table.append([name, wall_s, cpu_s, cpu_ns, _wall_ratio(timings, copies)])
  yield table


if __name__ == "__main__":
  command("cores", measure)

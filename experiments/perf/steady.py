r"""Measures whether a long run grows: a benchmark of release 0.1.0.

  python -m experiments.perf.steady [--output=steady.json] [--rounds=900] \
    [--settled=300]

It samples a live run of the quickstart's model from round `--settled` on. It
reports how much each process's memory grows in 500 rounds, by a linear fit, and
the largest size of the exchange relative to the bound in docs/protocol.md. It
needs Linux.
"""

import collections
import contextlib
import json
import pathlib
import statistics
import subprocess
import time
from collections.abc import Iterator

from absl import app, flags

from ddiloco.algo.fragments import Layout
from ddiloco.engine.loading import traffic_bytes
from ddiloco.live.children import Journal

from . import _compat
from ._compat import Result, result

_ROUNDS = flags.DEFINE_integer("rounds", 900, "Of the run.", lower_bound=100)
_SETTLED = flags.DEFINE_integer("settled", 300, "The first round to sample.")
_ATTEMPTS = 2  # at an update; more are rare
_SAMPLE_EVERY_S = 0.5


def _newest_round(workdir: pathlib.Path) -> int:
  names = (path.name for path in (workdir / "exchange/commit").glob("*"))
  return max((int(name) for name in names if name.isdigit()), default=0)


def _resident_bytes(workdir: pathlib.Path, launcher: int) -> dict[str, int]:
  """The memory of the launcher, and of each role's newest process."""
  started = Journal(workdir).lines("start")
  pids = {"launcher": launcher} | {x["who"]: x["pid"] for x in started}
  resident = {}
  for who, pid in pids.items():
    with contextlib.suppress(OSError, IndexError):  # it has ended
      status = pathlib.Path(f"/proc/{pid}/status").read_text()
      resident[who] = 1024 * int(status.split("VmRSS:")[1].split()[0])
  return resident


def _folder_bytes(folder: pathlib.Path) -> int:
  """The size of the files below a folder, without the event logs."""
  total = 0
  for parent in (x for x in folder.glob("*") if x.name != "tape"):
    with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
      total += (
        _folder_bytes(parent) if parent.is_dir() else parent.stat().st_size
      )
  return total


def _bound_bytes(workdir: pathlib.Path) -> float:
  """The bound of docs/protocol.md, "Retention", for this finished run."""
  run, exchange = _compat.read_run(workdir), workdir / "exchange"
  config, genesis = run.config, run.first.genesis
  assert genesis is not None
  up, down = traffic_bytes(config, Layout.from_json(json.loads(genesis.layout)))
  # The outer state is one more copy: what the encoded steps have left out.
  fragments = [2 * fragment.params_bytes for fragment in run.first.fragments]
  commits = [x.stat().st_size for x in sorted(exchange.glob("commit/*"))[1:]]
  snapshots = min(config.snapshot.keep, _ROUNDS.value // 100)
  snapshot = _folder_bytes(exchange / "snapshot") / snapshots
  return (
    2 * sum(fragments)
    + config.codec.down_full_every * sum(down)
    + max(fragments) * max(config.sync.overlap_steps, 1)
    + config.learners.count * sum(up) * _ATTEMPTS
    + 2 * config.sync.interval_steps * max(commits)
    + 5 * len(commits)
    + (config.snapshot.keep + 1) * snapshot
  )


def _measure(workdir: pathlib.Path) -> Iterator[Result]:
  if not 0 <= _SETTLED.value < _ROUNDS.value:
    raise app.UsageError("--settled must be at least 0 and less than --rounds.")
  line = _compat.ddiloco_command(
    "local",
    "--config=experiments/quickstart/config.py",
    "--config.recipe=none",
    f"--workdir={workdir}",
    "--config.stop.tokens=0",
    f"--config.stop.rounds={_ROUNDS.value}",
    "--config.snapshot.every_rounds=100",
  )
  memory: dict[str, dict[int, int]] = collections.defaultdict(dict)  # by round
  sizes = []
  with subprocess.Popen(line, stdout=subprocess.DEVNULL) as launcher:
    while launcher.poll() is None:
      time.sleep(_SAMPLE_EVERY_S)
      if _SETTLED.value <= (t := _newest_round(workdir)) < _ROUNDS.value:
        sizes.append(_folder_bytes(workdir / "exchange"))
        for who, resident in _resident_bytes(workdir, launcher.pid).items():
          memory[who][t] = resident
  if code := launcher.returncode:
    raise RuntimeError(f"ddiloco local ended with exit code {code}.")
  if len(memory["launcher"]) < 2:
    raise ValueError("the run gave too few samples. Raise --rounds.")
  for who, samples in sorted(memory.items()):
    if len(samples) > 1:
      fit = statistics.linear_regression(list(samples), list(samples.values()))
      growth_mb = round(fit.slope * 500 / 1e6, 2)
      yield result(f"{who} grows in 500 rounds", [growth_mb], "MB", 20)
  share = round(max(sizes) / _bound_bytes(workdir), 3)
  yield result("exchange, of its bound", [share], "parts", 1)


if __name__ == "__main__":
  _compat.command(_measure, "python -m experiments.perf.live replaces it.")

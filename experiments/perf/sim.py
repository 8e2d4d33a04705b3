r"""Measures the simulator: a benchmark of release 0.1.0.

  python -m experiments.perf.sim [--output=sim.json] [--seeds=100] [--seed=0] \
    [--quickstart=WORKDIR]

It measures events per second of CPU time and event log bytes per round, runs a
swarm of `--seeds` seeds, compares simulated training with its train steps
alone, and replays that training. `--quickstart` names a finished live run to
replay too. Memory without event logs is no longer measured: the simulator
always keeps them.
"""

import contextlib
import json
import pathlib
import subprocess
import sys
import time
from collections.abc import Iterator

from absl import flags

from ddiloco.config import from_dict
from ddiloco.protocol import keys
from ddiloco.sim import swarm
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.world import World

from . import _compat, timed
from ._compat import Result, result

_SEEDS = flags.DEFINE_integer("seeds", 100, "Of the swarm.", lower_bound=1)
_SEED = flags.DEFINE_integer("seed", 0, "The swarm's first.", lower_bound=0)
_QUICKSTART = flags.DEFINE_string(
  "quickstart", "", "The workdir of a finished live run, to replay it."
)
_STRETCHES, _ROUNDS = 7, 300  # each stretch of so many rounds is timed
_EVENTS_PER_S = 20_000
_BLOCKS_SKIPPED = 5  # programs are compiled in them


def _protocol() -> Iterator[Result]:
  sync = {"num_fragments": 6, "interval_steps": 6}
  config = from_dict({"stop": {"rounds": 10**9}, "sync": sync})
  world = World(config, NullCompute(config), seed=7)
  for name in (*world.syncers, *world.learners):
    world.start(name)

  def events_per_s() -> float:
    goal, events = world.committed + _ROUNDS, world.heap.count
    begun_s = time.process_time()
    world.run(lambda: world.committed >= goal, events_max=10**9)
    return (world.heap.count - events) / (time.process_time() - begun_s)

  rates = [events_per_s() for _ in range(_STRETCHES)]
  name = "protocol only, one core"
  yield result(name, rates, "events/s", _EVENTS_PER_S, at_least=True)
  event_logs = map(world.exchange.peek, world.exchange.list(keys.TAPES))
  size = (
    sum(len(event_log or b"") for event_log in event_logs) / world.committed
  )
  name = "tapes per round, 3 learners and the syncer"
  yield result(name, [size], "bytes", 8192)


def _swarm() -> Iterator[Result]:
  with contextlib.redirect_stdout(sys.stderr):
    found = swarm.run(_SEED.value, _SEEDS.value)
  if found["seeds"] < _SEEDS.value:
    raise KeyboardInterrupt  # which the swarm has caught
  name = f"violations in {_SEEDS.value} seeds from {_SEED.value} on"
  yield result(name, [found["violations"]], "seeds", 0)
  name, rate = "swarm, audits included", found["events_per_s"]
  yield result(name, [rate], "events/s", _EVENTS_PER_S, at_least=True)


def _replay(workdir: pathlib.Path, output: pathlib.Path, kind: str) -> Result:
  line = _compat.ddiloco_command(
    "replay", f"--workdir={workdir}", f"--output={output}"
  )
  # A replay that finds a difference fails too, but writes its result.
  code = subprocess.call(line, stdout=subprocess.DEVNULL)
  if not output.exists():
    raise RuntimeError(f"the replay of {workdir} ended with exit code {code}.")
  found = json.loads(output.read_text("utf-8"))
  name = f"replay of a {kind} run: of {found['commits']} commits, unlike"
  return result(name, [found["commits"] - found["matched"]], "commits", 0)


def _measure(folder: pathlib.Path) -> Iterator[Result]:
  live = []
  if _QUICKSTART.value:  # first, so that a wrong path is reported at once
    workdir = pathlib.Path(_QUICKSTART.value)
    live.append(_replay(workdir, folder / "live.json", "live"))
  yield from _protocol()
  yield from _swarm()
  workdir = folder / "training"
  config = "--config=experiments/perf/config.py:timed"
  _compat.run_to_end("simulate", config, f"--workdir={workdir}")
  ratios = timed.read_ratios(workdir / "cache")[_BLOCKS_SKIPPED:]
  name = "simulated training, wall time over train steps"
  yield result(name, ratios, "ratio", 1.1)
  yield _replay(workdir, folder / "simulated.json", "simulated")
  yield from live


if __name__ == "__main__":
  _compat.command(
    _measure,
    "python -m experiments.perf.simulator and ddiloco swarm replace it.",
  )

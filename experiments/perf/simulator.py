"""Times the simulator on three learners, without faults or arrays.

  python -m experiments.perf.simulator [--output=simulator.json]

An event is a request's arrival at the store, a reply, a timer or the end of a
step. Figures are medians of five runs of 1,000 rounds on one core. `ddiloco
swarm` uses more cores by running a different seed on each.

The benchmark needs the git history, from which it takes a baseline for the raw
results' field `before`.
"""

import pathlib
import subprocess
import sys
import time
from collections.abc import Iterator

import numpy as np

from ddiloco.config import Config, from_dict
from ddiloco.protocol import keys
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.world import World
from experiments.perf.targets import HERE, Target, TitledTarget, command

_ROUNDS = 1000
_BEFORE = f"""
import time
import experiments.perf.sim as sim
world, begun_s = sim._world(history=True), time.process_time()
sim._advance(world, {_ROUNDS})
print(time.process_time() - begun_s, world.heap.count)
"""


def calm_world(config: Config) -> World:
  """A world without faults or arrays, in which everybody has been started."""
  world = World(config, NullCompute(config), seed=7)
  for name in (*world.syncers, *world.learners):
    world.start(name)
  return world


def measure(folder: pathlib.Path) -> Iterator[Target]:
  """Events and rounds a second, and what the tapes of a round take."""
  archive = ["git", "archive", f"--output={folder}/before.tar", "3508e21"]
  if subprocess.call(archive, cwd=HERE.parents[1]):
    sys.exit("error: this needs the project's history: clone all of it")
  subprocess.check_call(["tar", "-xf", "before.tar"], cwd=folder)
  sync, turns = {"num_fragments": 6, "interval_steps": 6}, []
  for _ in range(5):
    old = subprocess.check_output([sys.executable, "-c", _BEFORE], cwd=folder)
    world = calm_world(from_dict({"stop": {"rounds": _ROUNDS}, "sync": sync}))
    begun_s = time.process_time()
    world.run(lambda world=world: world.ended, events_max=10**9)
    seconds = time.process_time() - begun_s
    turns.append([seconds, world.heap.count, *map(float, old.split())])
  seconds, events, old_s, old_events = np.median(turns, axis=0).tolist()
  name, before = "events a second of one core", old_events / old_s
  title = "events per second on one core"
  yield TitledTarget(name, events / seconds, before=before, title=title)
  yield TitledTarget(
    "rounds a second",
    _ROUNDS / seconds,
    before=_ROUNDS / old_s,
    title="rounds per second",
  )
  tapes = map(world.exchange.peek, world.exchange.list(keys.TAPES))
  size = sum(map(len, tapes)) / _ROUNDS
  yield TitledTarget(
    "bytes of all tapes a round",
    size,
    at_most=8192,
    title="bytes of all event logs per round",
  )


if __name__ == "__main__":
  command("simulator", measure)

"""Times the simulator on a calm run of three learners, without arrays.

  python -m experiments.perf.simulator [--output=simulator.json]

An event is an arrival at the store or back, a timer, the end of a step.
`launch.swarm` gives each core seeds of its own.
"""

import pathlib
import time
from collections.abc import Iterator

from ddiloco.config import Config, from_dict
from ddiloco.protocol import keys
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.world import World
from experiments.perf.targets import Target, command

_ROUNDS = 2000


def calm_world(config: Config) -> World:
  """A world without faults or arrays, in which everybody has been started."""
  world = World(config, NullCompute(config), seed=7)
  for name in (*world.syncers, *world.learners):
    world.start(name)
  return world


def measure(folder: pathlib.Path) -> Iterator[Target]:
  """Events a second, and what the tapes of a round take."""
  sync = {"num_fragments": 6, "interval_steps": 6}
  world = calm_world(from_dict({"stop": {"rounds": _ROUNDS}, "sync": sync}))
  begun_s = time.process_time()
  world.run(lambda: world.ended, events_max=10**9)
  rate = world.heap.count / (time.process_time() - begun_s)
  yield Target("events a second of one core", rate, 60_000, before=30_000)
  tapes = map(world.exchange.peek, world.exchange.list(keys.TAPES))
  size = sum(map(len, tapes)) / _ROUNDS
  yield Target("bytes of all tapes a round", size, at_most=8192)


if __name__ == "__main__":
  command("simulator", measure)

"""Takes a run without arrays through a start, a rejoin and a take-over.

python -m tests.sim.scenarios   # prints the measures of the flagship
"""

import functools
from typing import NamedTuple

from ddiloco.config import Config
from ddiloco.config.types import SECOND_NS
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.measures import Measures, Meter
from ddiloco.sim.world import SYNCER, World
from experiments.flagship import config as flagship_config
from tests.configs import override_sgd, without_warmup

VICTIM = "learner-1"
_PATIENCE_COPIES = 6  # until a phase counts as never ending
# Islands are 50 ms from the store, and the syncer is in the store's region.
LINKS = {
  "link_gbps": (2.0,),
  "syncer_gbps": 32.0,
  "request_gbps": 0.7,
  "checkpoint_gbps": 100.0,
  "page_s": 0.05,
  "delay_s": 0.01,
  "distance_s": (0.04,),
  "merge_s": 0.04,  # 10 ns a parameter on 32 cores
}


class Outcome(NamedTuple):
  steady: Measures  # before anybody is killed
  rejoined: Measures
  taken_over: Measures
  others_steps: float  # per step time while the victim rejoined, the fewest
  world: World


def flagship(**groups) -> Config:
  """12 B parameters on links of 2 Gbit/s; `groups` override single keys."""
  values = flagship_config.get_config().to_dict()
  groups["sim"] = LINKS | groups.get("sim", {})
  groups.setdefault("stop", {"rounds": 10**6, "tokens": 0})
  return override_sgd(without_warmup(values), groups)


def play(config: Config, *, seed: int = 0, ages=(7,)) -> Outcome:
  """Starts cold, kills a learner, and then kills the syncer once for each age.

  An age is the number of versions since the last full one, of the fragment that
  is due next. The new syncer has to merge those again.
  """
  world = World(config, NullCompute(config), seed=seed)
  network, heap = world.exchange.network, world.heap
  meter = Meter(world, network, network.sizes.model)
  interval, step_s = config.sync.interval_steps, config.sim.step_s
  patience_s = _PATIENCE_COPIES * max(meter.copy_s, interval * step_s)

  def run(until):
    end_ns = heap.now_ns + patience_s * SECOND_NS
    world.run(lambda: heap.now_ns > end_ns or until(), events_max=10**7)

  def run_rounds(count):
    goal = world.committed + count
    run(lambda: world.committed >= goal)

  def steps():
    actors = [world.processes[x].actor for x in world.learners if x != VICTIM]
    return [actor.state.step if actor else 0 for actor in actors]

  for name in (*world.syncers, *world.learners):
    world.start(name)
  run(lambda: meter.started)
  run_rounds(3 * interval)
  steady = meter.measures()

  before, killed_ns = steps(), heap.now_ns
  world.crash(VICTIM)
  run(lambda: world.processes[VICTIM].alive and meter.is_merged(VICTIM))
  made = min(b - a for a, b in zip(before, steps(), strict=True))
  others_steps = made * step_s * SECOND_NS / (heap.now_ns - killed_ns)
  run_rounds(2 * interval)
  rejoined = meter.measures()

  def has_age(age):
    version = world.committed + 1 - interval
    every = config.codec.down_full_every
    return world.rules.schedule.versions_since_full(version, every) == age

  for number, age in enumerate(ages):
    if number:
      run_rounds(interval)  # until the last one has loaded everything
    run(functools.partial(has_age, age))
    world.crash(SYNCER)
    run_rounds(2 * config.sync.overlap_steps + 2)
  return Outcome(steady, rejoined, meter.measures(), others_steps, world)


if __name__ == "__main__":
  outcome = play(flagship())
  for phase in ("steady", "rejoined", "taken_over"):
    print(f"--- {phase}", getattr(outcome, phase).text(), sep="\n")
  print(f"steps of the others per step time: {outcome.others_steps:.3f}")

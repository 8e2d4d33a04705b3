r"""Chooses a fault of one learner, and the run around it, from a seed.

The last learner has the fault, and reports its loss and its learning rate:

  direction  Its steps are multiplied by -0.3 to -4.
  factor     Its steps are multiplied by 3 to 30.
  noise      Each step adds noise of deviation 0.003 to 0.3 to every parameter.
  state      Each value of its optimizer state is multiplied by a random factor,
             whose logarithm has a deviation of 2 to 8. A restart cures that,
             but no other fault.

A seed also draws a gross fault for the same run, which begins at once:

  not finite  Each step sets one value of every tensor to NaN.
  huge        Each step adds noise of deviation 100 to 1,000,000.
  diverges    Its steps are multiplied by 100 to 1,000. Only programs get this.

Sizes are drawn uniformly on a logarithmic scale. Half of the other faults begin
at once, and the rest grow over one to four intervals. A quarter of the runs
train the built-in model, and the others a small one with a drawn optimizer and
schedule.
Most of the small ones have unlike data: two kinds, or wrong targets on the
faulty learner or on all others. The faulty learner never has a kind to itself,
so the run without it has the same task. To simulate the fault of seed 7:

  ddiloco simulate --config=experiments/studies/_workloads/faults.py:7 \
    --workdir=runs/7
"""

import dataclasses
import math
import random

import ml_collections

from ddiloco import configs
from experiments.studies._workloads import config as workloads
from experiments.studies._workloads import draws

BUILT_IN = "built-in"
SIZES = {
  "direction": (0.3, 4.0),
  "factor": (3.0, 30.0),
  "noise": (0.003, 0.3),
  "state": (2.0, 8.0),
}
GROSS_SIZES = {
  "not finite": (1.0, 1.0),
  "huge": (1e2, 1e6),
  "diverges": (1e2, 1e3),
}
EVENTS = ("none", "outage", "restart", "throttle")
_MODELS = (BUILT_IN, "text", "images", "sparse")
# A slow learner whose layers are still frozen would cost even without a fault.
_SCHEDULES = tuple(x for x in draws.SCHEDULES if x != "unfreeze")


@dataclasses.dataclass(frozen=True)
class Fault:
  """What is wrong with the last learner."""

  kind: str
  size: float
  onset: int  # a round
  ramp: int = 0  # the rounds until it has its full size

  def compute_strength(self, t: int) -> float:
    """Returns the share of its full size that the fault has in round t."""
    return min(max((t - self.onset + 1) / (self.ramp + 1), 0.0), 1.0)


@dataclasses.dataclass(frozen=True)
class Case:
  """A run with a fault."""

  workload: draws.Workload
  fault: Fault
  event: str = "none"  # before the fault

  def write_script(self, *, leaves: bool = False) -> str:
    """Returns the fault script; the faulty learner `leaves` in a baseline."""
    when = f"at round {self.fault.onset - 48}"
    lines = {
      "outage": [f"{when} kill syncer for 15s"],
      "restart": [f"{when} kill learner {self.workload.last} for 2s"],
    }.get(self.event, [])
    if leaves:
      last = self.workload.last
      lines.append(f"at round {self.fault.onset} stop learner {last}")
    return "; ".join(lines)


def draw(seed: int) -> Case:
  """Returns the case of a seed."""
  rng = random.Random(f"fault {seed}")
  kind = rng.choice(list(SIZES))
  fault = Fault(
    kind,
    size=_draw_size(rng, SIZES[kind]),
    onset=rng.randrange(60, 168),
    ramp=rng.choice((0, rng.randrange(24, 97))),
  )
  count = rng.choice((2, 2, 3, 3, 4, 6, 8))
  model, data = rng.choice(_MODELS), rng.choice(draws.SHARED_DATA)
  if model == BUILT_IN or (data == "two kinds" and count == 2):
    data = "alike"
  workload = dataclasses.replace(
    draws.draw(seed, extremes=False),
    model=model,
    reports="loss and rate",
    schedule=rng.choice(_SCHEDULES),
    data=data,
    event="none",
    course="falls",
    # The first learner sets the pace, with and without the faulty one.
    slowdowns=(1.0, *rng.choices((1.0, 1.0, 1.25, 2.0), k=count - 1)),
  )
  return Case(workload, fault, rng.choice(EVENTS))


def draw_gross(seed: int, *, as_loop: bool) -> Fault:
  """Returns the gross fault of a seed, for a program or for a loop."""
  rng = random.Random(f"gross fault {seed}")
  kinds = [x for x in GROSS_SIZES if not (as_loop and x == "diverges")]
  kind = kinds[seed % len(kinds)]
  return Fault(kind, _draw_size(rng, GROSS_SIZES[kind]), draw(seed).fault.onset)


def _draw_size(rng: random.Random, bounds: tuple[float, float]) -> float:
  return round(math.exp(rng.uniform(*map(math.log, bounds))), 4)


def get_config(seed: str = "0") -> ml_collections.ConfigDict:
  """Returns the config of the case that a seed draws."""
  return make_config(draw(int(seed)))


def make_config(case: Case) -> ml_collections.ConfigDict:
  """Returns the config of a case."""
  if case.workload.model == BUILT_IN:
    config = _make_built_in_config(case.workload)
  else:
    config = workloads.make_config(case.workload)
  config.program = "experiments.studies._workloads.faulty_program:build"
  config.options = {
    **dataclasses.asdict(case.workload),
    "fault": dataclasses.asdict(case.fault),
  }
  config.sync.num_fragments = 8
  config.faults = case.write_script()
  if case.event == "throttle":
    config.sim.delay_s = 2 * config.sim.step_s
  return config


def _make_built_in_config(
  workload: draws.Workload,
) -> ml_collections.ConfigDict:
  config = configs.get("quickstart")
  config.recipe = workload.recipe
  config.model.preset, config.data.sequence_length = "dense_tiny", 32
  config.learners.count = config.data.shards = len(workload.slowdowns)
  config.learners.slowdown = workload.slowdowns
  config.learners.batch_size = (4,)
  config.inner.clock = "round"
  config.inner.warmup, config.inner.decay = 30, draws.ROUNDS
  config.stop.rounds, config.stop.tokens = draws.ROUNDS, 0
  config.eval.every_rounds, config.eval.sequences = 0, 1024
  config.eval.prompt = ""
  return config

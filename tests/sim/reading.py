"""Simulated runs that read numbered samples through the real data order.

Only the arrays are stand-ins, so a run of thousands of steps takes a second.
"""

from typing import NamedTuple

import numpy as np

from ddiloco.config import Config
from ddiloco.config import faults as fault_script
from ddiloco.engine.data.claims import Feed
from ddiloco.lm.data import Data, Labels
from ddiloco.lm.tokens.order import Reader
from ddiloco.protocol import keys, messages
from ddiloco.protocol.coverage import read_coverage
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.faults import FaultRunner
from ddiloco.sim.world import STOPPED, World
from tests.configs import override

LABELS = ("a", "b", "c")  # Sample i has the label LABELS[i % 3].


class Numbers:
  def __init__(self, size):
    self._size = size

  def __len__(self):
    return self._size

  def batch(self, samples, rows):
    return list(samples)


class Trained(NamedTuple):
  learner: int
  seen: int  # The newest commit that the learner had seen.
  samples: list[int]


class Compute(NullCompute):
  """Records the samples of every step that any learner begins."""

  def __init__(self, config, size):
    super().__init__(config)

    def labels():
      return Labels(LABELS, np.arange(size) % 3)

    self._data = Data(None, Numbers(size), Numbers(0), labels)
    self.steps: list[Trained] = []

  def learner_arrays(self, learner, state):
    arrays = super().learner_arrays(learner, state)
    batch_size = self._intakes[learner].samples_per_step
    reader = Reader(lambda: self._data, self._config, learner, batch_size)
    feed, step = Feed(None), arrays.step
    feed.order = arrays.data_order = reader

    def recorded(command):
      count = command.samples or batch_size
      feed.changed_by(command, count)
      assert feed.select(command.first_sample, count)
      samples = reader.batch(command.first_sample, count)
      self.steps.append(Trained(learner, command.seen, samples))
      return step(command)

    arrays.step = recorded
    return arrays

  @property
  def samples(self):
    return [sample for step in self.steps for sample in step.samples]


def make_config(learners=3, batch=(4,), slowdown=(1.0,), **groups):
  values = Config().to_dict()
  values["learners"] |= {
    "count": learners,
    "batch_size": batch,
    "slowdown": slowdown,
  }
  values["sync"] |= {"num_fragments": 3, "interval_steps": 12}
  values["stop"]["rounds"] = 10**6
  return override(values, groups)


class Run:
  """A world, and the samples that it has trained on."""

  def __init__(self, config, size, faults="", seed=0, objects=None):
    self.size, self.compute = size, Compute(config, size)
    self.world = World(config, self.compute, seed=seed, logs=True)
    if objects:
      self.world.adopt(objects)
    script = fault_script.parse(faults) if faults else ()
    self.faults = FaultRunner(self.world, script)
    self.faults.start_everybody()

  def until(self, epochs):
    steps, seen, total = self.compute.steps, 0, 0

    def done():
      nonlocal seen, total
      total += sum(len(step.samples) for step in steps[seen:])
      seen = len(steps)
      return total >= epochs * self.size

    assert self.world.run(done, events_max=10**6)
    return self

  def stop(self):
    """Lets every learner leave in good order."""
    learners = [self.world.processes[name] for name in self.world.learners]
    for process in learners:
      process.stop(STOPPED)
    assert self.world.run(
      lambda: not any(process.alive for process in learners), events_max=1000
    )
    return self

  def before_repeat(self):
    return before_repeat(self.compute.samples) / self.size

  def reported(self):
    exchange = self.world.exchange
    lives = keys.newest_lives(exchange.list(keys.MEMBERS)).items()
    records = [exchange.peek(keys.member(*life)) for life in lives]
    members = [messages.decode(messages.Member, data) for data in records]
    return read_coverage(exchange.peek(keys.DATA_ORDER), members)


def before_repeat(samples):
  """The number of samples before the first one that repeats."""
  seen = set()
  for sample in samples:
    if sample in seen:
      break
    seen.add(sample)
  return len(seen)

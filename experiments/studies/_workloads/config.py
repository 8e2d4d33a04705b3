"""The config of a workload.

Synchronization has its defaults, except for the number of fragments.
"""

import dataclasses

import ml_collections

from ddiloco import configs
from experiments.studies._workloads import draws, perceptrons


def get_config(seed: str = "0") -> ml_collections.ConfigDict:
  """Returns the config of the workload that a seed draws."""
  return make_config(draws.draw(int(seed)))


def make_config(workload: draws.Workload) -> ml_collections.ConfigDict:
  """Returns the config of a workload."""
  config = configs.defaults()
  config.program = "experiments.studies._workloads.program:build"
  config.options = dataclasses.asdict(workload)
  config.recipe = workload.recipe
  config.faults = workload.write_script()
  config.learners.count = len(workload.slowdowns)
  config.learners.slowdown = workload.slowdowns
  config.inner.clock = "round"
  config.stop.rounds, config.stop.tokens = workload.rounds, 0
  config.eval.every_rounds = 0
  config.sync.num_fragments = workload.fragments
  if workload.model in (*perceptrons.MODELS, *draws.SOLVERS):
    config.sync.num_fragments = perceptrons.TENSORS
  if not workload.keeps_state:
    config.recovery.donors_max = config.recovery.checkpoint_rounds_max = 0
  return config

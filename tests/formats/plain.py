"""The config and the program of the simulated stored runs of format 12.

A replay of those runs executes this program, so its arithmetic must never
change.
"""

import jax
import jax.numpy as jnp
import ml_collections

from ddiloco.config import Config
from tests.formats import outliers


def get_config():
  config = ml_collections.ConfigDict(Config().to_dict())
  config.program = "tests.formats.plain:build"
  config.learners.count = 3
  config.learners.slowdown = (1.0, 1.0, 1.5)
  config.sync.num_fragments = 3
  config.sync.interval_steps = 6
  config.stop.rounds = 72
  config.live.checkpoint_every_steps = 10
  return config


def build(config, learner, *, cache_dir):
  return Program(learner)


@jax.jit
def _step(params, targets):
  def find_loss(params):
    return sum(jnp.mean((x - targets) ** 2) for x in params.values())

  loss, grads = jax.value_and_grad(find_loss)(params)
  return jax.tree.map(lambda x, g: x - 0.5 * g, params, grads), {"loss": loss}


class Program(outliers.Program):
  """The program of `outliers`, without its faulty learner and its pauses."""

  def step(self, state, batch, clock):
    return _step(state, batch)

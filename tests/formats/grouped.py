"""The config and the program of the stored run `format13_grouped`.

Learner 2 adds noise to its parameters from round 24 to round 47. A replay of
the stored run executes this program, so its arithmetic must never change.
"""

import jax
import jax.numpy as jnp
import numpy as np

from tests.formats import outliers, plain

_FRAGMENTS = 12
_FAULTY_ROUNDS = range(24, 48)


def get_config():
  config = plain.get_config()
  config.program = "tests.formats.grouped:build"
  config.inner.clock = "round"
  config.sync.num_fragments = config.sync.interval_steps = _FRAGMENTS
  config.stop.rounds = 96
  config.snapshot.every_rounds = 36
  config.sim.delay_s = 0.05
  return config


def build(config, learner, *, cache_dir):
  return Program(learner)


def _loss(params, targets):
  return sum(jnp.mean((x - targets) ** 2) for x in params.values())


@jax.jit
def _step(params, targets, noise):
  loss, grads = jax.value_and_grad(_loss)(params, targets)
  params = jax.tree.map(lambda x, g: x - 2 * g + noise, params, grads)
  return params, {"loss": loss}


class Program(outliers.Program):
  """Has enough tensors for rounds of several fragments."""

  def init(self):
    return {f"w{i:02}": jnp.zeros((8, 16)) for i in range(_FRAGMENTS)}

  def step(self, state, batch, clock):
    is_faulty = self._learner == 2 and clock in _FAULTY_ROUNDS
    return _step(state, batch, (batch - 1) * np.float32(is_faulty))

  def evaluate(self, params):
    return {"loss": float(_loss(params, 1.0))}

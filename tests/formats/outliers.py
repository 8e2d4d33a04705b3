"""The config and the program of the stored run `format11_outliers`.

Learner 1 adds noise to its parameters from round 20 to round 199. A replay of
the stored run executes this program, so its arithmetic must never change.
"""

import time

import jax
import jax.numpy as jnp
import ml_collections
import numpy as np

from ddiloco.config import Config

_NAMES = ("a", "b", "c")
_SHAPE = (8, 16)
_FAULTY_ROUNDS = range(20, 200)


def get_config():
  config = ml_collections.ConfigDict(Config().to_dict())
  config.program = "tests.formats.outliers:build"
  config.learners.count = 3
  config.inner.clock = "round"
  config.sync.num_fragments = 3
  config.sync.interval_steps = 3
  config.sync.overlap_steps = 1
  config.sync.quorum_min = 2
  config.stop.rounds = 200
  config.snapshot.every_rounds = 64
  config.live.checkpoint_every_steps = 10
  return config


def build(config, learner, *, cache_dir):
  return Program(learner)


def _loss(params, targets):
  return sum(jnp.mean((params[name] - targets) ** 2) for name in _NAMES)


@jax.jit
def _step(params, targets, noise):
  loss, grads = jax.value_and_grad(_loss)(params, targets)
  params = jax.tree.map(lambda x, g: x - 0.5 * g + noise, params, grads)
  return params, {"loss": loss}


class Program:
  """Moves three tensors towards noisy targets whose mean is 1."""

  samples_per_step = 1

  def __init__(self, learner):
    self._learner = learner

  def init(self):
    return {name: jnp.zeros(_SHAPE) for name in _NAMES}

  def params(self, state):
    return state

  def with_params(self, state, params):
    return params

  def batch(self, first_sample, count):
    rng = np.random.default_rng((self._learner, first_sample))
    return rng.normal(1, 1, _SHAPE).astype(np.float32)

  def tokens(self, batch):
    return batch.size

  def step(self, state, batch, clock):
    time.sleep(0.02)  # Otherwise a round would hold thousands of steps.
    is_faulty = self._learner == 1 and clock in _FAULTY_ROUNDS
    return _step(state, batch, (batch - 1) * np.float32(30 * is_faulty))

  def evaluate(self, params):
    return {"loss": float(_loss(params, 1.0))}

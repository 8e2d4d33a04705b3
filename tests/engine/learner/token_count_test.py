"""The manual's schedules work at any number of tokens."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ddiloco
from ddiloco.engine.learner.token_count import make_count

COUNTS = [5, 2**31 - 2, 2**31, 7 * 10**11]
SCHEDULES = [
  optax.cosine_decay_schedule(0.1, 1e12),
  optax.linear_schedule(0.1, 0.0, 1e12),
  optax.warmup_cosine_decay_schedule(0.0, 0.1, 10**6, 1e12),
  optax.exponential_decay(0.1, 1e11, 0.5),
  lambda clock: 0.1 * jnp.minimum(clock / 1e9, 1.0),
  lambda clock: jnp.float32(1e-12) * clock + (clock + 1) * jnp.float32(1e-12),
]


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("tokens", COUNTS)
def test_a_schedule_takes_it_inside_and_outside_of_jit(schedule, tokens):
  expected = schedule(float(tokens))
  for function in schedule, jax.jit(schedule):
    np.testing.assert_allclose(
      function(make_count(tokens)), expected, 1e-5, 1e-8
    )


@pytest.mark.parametrize("tokens", COUNTS)
def test_it_stays_an_exact_integer(tokens):
  count = make_count(tokens)
  assert isinstance(count, int) and {tokens: 1}[count] == 1
  assert range(count)[-1] == count - 1 == tokens - 1
  assert (count % 1000, count >> 3) == (tokens % 1000, tokens >> 3)
  assert json.dumps(count) == f"{count:d}" == str(count) == str(tokens)
  assert np.int64(count) == tokens


@jax.jit
def train(params, clock):
  rate = SCHEDULES[0](clock)
  return {"w": params["w"] + rate * (1 - params["w"])}, {"loss": 1 - rate}


class Scheduled:
  samples_per_step = 1

  def init(self):
    return {"w": jnp.zeros((8, 8))}

  def params(self, state):
    return state

  def with_params(self, state, params):
    return params

  def batch(self, first_sample, count):
    return None

  def tokens(self, batch):
    return 2**28

  def step(self, state, batch, clock):
    return train(state, clock)


def build(config, learner, *, cache_dir=None):
  return Scheduled()


@pytest.mark.slow
def test_a_program_trains_past_the_range_of_int32():
  sync = {"num_fragments": 1, "interval_steps": 4, "overlap_steps": 1}
  keys = {"sync": sync, "stop": {"tokens": 2**33}, "learners": {"count": 1}}
  config = ddiloco.config.from_dict({"program": f"{__name__}:build", **keys})
  curve = ddiloco.simulate(config, quiet=True).training[0]
  assert curve.tokens[-1] >= 2**33 and curve.loss[-1] > curve.loss[0]

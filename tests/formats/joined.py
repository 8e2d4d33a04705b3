"""The script of the stored joined run: `joined.py PLACE LEARNER ROUNDS`.

Release 0.7.0 ran this file, so it stands for a user's code. Do not change it.
"""

import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

import ddiloco

BATCH = 8
_OPTIMIZER = optax.adam(2e-3)
_TEACHER = np.random.default_rng(0).normal(size=(8, 8)) / 2


def make_params():
  rng = np.random.default_rng(1)
  return {
    "first": (rng.normal(size=(8, 16)) / 3).astype("f"),
    "second": (rng.normal(size=(16, 8)) / 4).astype("f"),
    "bias": np.zeros(8, "f"),
  }


def draw_batch(rng, count=BATCH):
  inputs = rng.normal(size=(count, 8))
  targets = np.tanh(inputs @ _TEACHER) + rng.normal(size=(count, 8)) / 4
  return inputs.astype("f"), targets.astype("f")


def compute_loss(params, batch):
  hidden = jnp.tanh(batch[0] @ params["first"])
  outputs = hidden @ params["second"] + params["bias"][None]
  return jnp.mean((outputs - batch[1]) ** 2)


@jax.jit
def train_step(params, state, batch):
  loss, gradient = jax.value_and_grad(compute_loss)(params, batch)
  updates, state = _OPTIMIZER.update(gradient, state)
  return optax.apply_updates(params, updates), state, loss


def main(place, learner, rounds):
  with ddiloco.join(
    place,
    make_params(),
    learner=learner,
    syncer=learner == 0,
    learners={"count": 2},
    sync={"num_fragments": 2, "interval_steps": 4, "quorum_min": 2},
    stop={"rounds": rounds},
  ) as island:
    params, rng = island.params, np.random.default_rng([learner, island.round])
    state = _OPTIMIZER.init(params)
    while not island.over:
      time.sleep(0.05)
      params, state, loss = train_step(params, state, draw_batch(rng))
      params = island.step(params, tokens=BATCH, loss=loss)


if __name__ == "__main__":
  main(sys.argv[1], *map(int, sys.argv[2:]))

"""The script of the stored runs with a final model.

  with_final.py PLACE LEARNER LEARNERS ROUNDS

Every step clips the weights and applies a mask, which a merge does not keep.
Release 0.10.0 ran this file, so it stands for a user's code. Do not change it.
"""

import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

import ddiloco

BATCH = 8
BOUND = np.float32(0.4)
KEPT = 96  # The mask keeps this many of the largest values of "second".
_OPTIMIZER = optax.adam(1e-2)
_TEACHER = np.random.default_rng(0).normal(size=(8, 8)) / 2


def make_params():
  rng = np.random.default_rng(1)
  return {
    "first": (rng.normal(size=(8, 16)) / 3).astype("f"),
    "second": (rng.normal(size=(16, 8)) / 4).astype("f"),
    "bias": np.zeros(8, "f"),
    "frozen_scale": np.linspace(0.5, 1.5, 8, dtype="f"),
  }


MASK = np.argsort(np.argsort(-abs(make_params()["second"]), None)) < KEPT
MASK = MASK.reshape(16, 8)


def draw_batch(rng, count=BATCH):
  inputs = rng.normal(size=(count, 8))
  targets = np.tanh(inputs @ _TEACHER) + rng.normal(size=(count, 8)) / 4
  return inputs.astype("f"), targets.astype("f")


def compute_loss(params, batch):
  scale = jax.lax.stop_gradient(params["frozen_scale"])
  hidden = jnp.tanh(batch[0] * scale[None] @ params["first"])
  outputs = hidden @ params["second"] + params["bias"][None]
  return jnp.mean((outputs - batch[1]) ** 2)


@jax.jit
def train_step(params, state, batch):
  loss, gradient = jax.value_and_grad(compute_loss)(params, batch)
  updates, state = _OPTIMIZER.update(gradient, state)
  params = optax.apply_updates(params, updates)
  params["first"] = jnp.clip(params["first"], -BOUND, BOUND)
  params["second"] = jnp.where(MASK, params["second"], 0)
  return params, state, loss


def join(place, learner, learners, rounds):
  return ddiloco.join(
    place,
    make_params(),
    learner=learner,
    syncer=learner == 0,
    learners={"count": learners},
    sync={
      "num_fragments": 2,
      "interval_steps": 4,
      "quorum_min": learners,
      "frozen": "frozen",
    },
    snapshot={"every_rounds": 32},
    stop={"rounds": rounds},
  )


def main(place, learner, learners, rounds):
  with join(place, learner, learners, rounds) as island:
    params, rng = island.params, np.random.default_rng([learner, island.round])
    state = _OPTIMIZER.init(params)
    while not island.over:
      time.sleep(0.05)
      params, state, loss = train_step(params, state, draw_batch(rng))
      params = island.step(params, tokens=BATCH, loss=loss, opt_state=state)


if __name__ == "__main__":
  main(sys.argv[1], *map(int, sys.argv[2:]))

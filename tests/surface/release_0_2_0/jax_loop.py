"""Trains a plain JAX model whose parameters are sharded over all devices.

  python -m experiments.own_loop.jax_loop --seed=0

It guesses the next byte of JAX's own source code from the eight before it.
"""

import functools
import pathlib

import jax
import jax.numpy as jnp
import numpy as np
from absl import app, flags
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import ddiloco

CONTEXT, WIDTH, BATCH, RATE = 8, 512, 1024, 0.3
SEED = flags.DEFINE_integer("seed", 0, "Of the batches.")
STEPS = flags.DEFINE_integer("steps", 1000, "To train for.")
RUN = flags.DEFINE_string("run", "runs/jax_loop", "Where learners meet.")


def init():
  """Parameters as a plain dict, each tensor split over its last dimension."""
  mesh = Mesh(jax.devices(), "all")
  where = NamedSharding(mesh, PartitionSpec(None, "all"))
  shapes = {"in": (CONTEXT * 256, WIDTH), "hidden": (WIDTH, WIDTH)}
  keys = jax.random.split(jax.random.key(0), 3)
  return {
    name: jax.device_put(jax.random.normal(key, shape) / 16, where)
    for key, (name, shape) in zip(
      keys, [*shapes.items(), ("out", (WIDTH, 256))], strict=True
    )
  }


def loss_of(params, text):
  """Mean nats of the last byte of each row."""
  rows = text[:, :-1] + 256 * jnp.arange(CONTEXT)[None]
  x = jnp.tanh(params["in"][rows].sum(axis=1))
  x += jnp.tanh(x @ params["hidden"])
  scores = jax.nn.log_softmax(x @ params["out"])
  return -jnp.take_along_axis(scores, text[:, -1:], axis=1).mean()


@functools.partial(jax.jit, donate_argnums=0)
def train_step(params, text):
  """One step of plain gradient descent."""
  loss, gradients = jax.value_and_grad(loss_of)(params, text)
  return jax.tree.map(lambda p, g: p - RATE * g, params, gradients), loss


def main(argv):
  """Trains, and says how it goes."""
  del argv
  files = sorted(pathlib.Path(jax.__file__).parent.rglob("*.py"))
  text = np.frombuffer(b"".join(f.read_bytes() for f in files), np.uint8)
  rng, params = np.random.default_rng(SEED.value), init()
  with ddiloco.join(RUN.value, params, learner=SEED.value) as island:
    params = island.params
    for step in range(1, STEPS.value + 1):
      starts = rng.integers(len(text) - CONTEXT, size=(BATCH, 1))
      batch = text[starts + np.arange(CONTEXT + 1)].astype(np.int32)
      params, loss = train_step(params, batch)
      params = island.step(params, tokens=BATCH)
      if step % 100 == 0:
        print(f"step {step}: loss {loss:.3f}", flush=True)


if __name__ == "__main__":
  app.run(main)

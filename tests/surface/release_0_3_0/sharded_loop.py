r"""Trains a model that is sharded over the devices of several processes.

Run it on every host of a slice. On one machine, for two processes:

  python -m experiments.own_loop.sharded_loop --learner=0 \
    --coordinator=127.0.0.1:7777 --processes=2 --process=0    # and --process=1

Started with another ID on another slice, it trains the same model. The task is
to imitate a fixed random function.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from absl import app, flags
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import ddiloco

FEATURES, WIDTH, BATCH, RATE = 16, 128, 64, 0.3
Params = dict[str, jax.Array]
LEARNER = flags.DEFINE_integer("learner", 0, "The ID of all these processes.")
STEPS = flags.DEFINE_integer("steps", 1000, "The number of steps.")
RUN = flags.DEFINE_string("run", "runs/sharded", "The run's directory or URL.")
COORDINATOR = flags.DEFINE_string(
  "coordinator", None, "HOST:PORT of process 0; JAX finds it on a cluster."
)
PROCESSES = flags.DEFINE_integer("processes", None, "The number of processes.")
PROCESS = flags.DEFINE_integer("process", None, "This process's index.")


def init(seed: int) -> Params:
  """The parameters of two layers."""
  first, second = jax.random.split(jax.random.key(seed))
  return {
    "in": jax.random.normal(first, (FEATURES, WIDTH)) / FEATURES**0.5,
    "out": jax.random.normal(second, (WIDTH, FEATURES)) / WIDTH**0.5,
  }


def predict(params: Params, x: jax.Array) -> jax.Array:
  """The model's output for each row."""
  return jnp.tanh(x @ params["in"]) @ params["out"]


@functools.partial(jax.jit, donate_argnums=0)
def train_step(params: Params, x: jax.Array) -> tuple[Params, jax.Array]:
  """One step of plain gradient descent."""

  def loss_of(params: Params) -> jax.Array:
    return jnp.mean((predict(params, x) - predict(init(1), x)) ** 2)

  loss, gradients = jax.value_and_grad(loss_of)(params)
  return jax.tree.map(lambda p, g: p - RATE * g, params, gradients), loss


def main(argv: list[str]) -> None:
  """Trains, and says how it goes."""
  del argv
  jax.distributed.initialize(
    COORDINATOR.value,
    PROCESSES.value,
    PROCESS.value,
    coordinator_bind_address=COORDINATOR.value,
    cluster_detection_method="deactivate" if COORDINATOR.value else None,
  )
  rows = NamedSharding(Mesh(jax.devices(), "all"), PartitionSpec("all"))
  params = jax.jit(init, out_shardings=rows)(0)
  rng = np.random.default_rng([LEARNER.value, jax.process_index()])
  own_shape = BATCH // jax.process_count(), FEATURES
  with ddiloco.join(
    RUN.value, params, learner=LEARNER.value, sync={"num_fragments": 2}
  ) as island:
    params = island.params
    for step in range(1, STEPS.value + 1):
      own_rows = rng.normal(size=own_shape).astype(np.float32)
      x = jax.make_array_from_process_local_data(rows, own_rows)
      params, loss = train_step(params, x)
      params = island.step(params, tokens=BATCH, loss=loss)
      if step % 100 == 0:
        print(f"step {step}, round {island.round}: loss {loss:.3f}", flush=True)


if __name__ == "__main__":
  app.run(main)

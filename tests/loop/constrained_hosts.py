"""One process of an island whose masked weights are divided between two hosts.

  constrained_hosts.py RUN COORDINATOR PROCESS

It ends with an error once its constraints are stored, so it leaves no weights.
"""

import contextlib
import pathlib
import sys
import time

import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import NamedSharding, PartitionSpec

import ddiloco
from tests.loop.constrained_loop import (
  BOUND,
  MASK,
  SETTINGS,
  TRUTH,
  count_masks,
)


@jax.jit
def take_step(weights, noise):
  weights = [
    x + 0.05 * (y + z - x)
    for x, y, z in zip(weights, TRUTH, noise, strict=True)
  ]
  return [x.clip(-BOUND, BOUND) * y for x, y in zip(weights, MASK, strict=True)]


def main(run, where, process):
  jax.distributed.initialize(
    where,
    2,
    int(process),
    coordinator_bind_address=where,
    cluster_detection_method="deactivate",
  )
  rows = NamedSharding(
    jax.sharding.Mesh(jax.devices(), "x"), PartitionSpec("x")
  )
  weights = [
    jax.make_array_from_callback(x.shape, rows, x.__getitem__)
    for x in 0.1 * TRUTH
  ]
  rng, is_done = np.random.default_rng(0), False
  with (
    contextlib.suppress(InterruptedError),
    ddiloco.join(run, {"weights": weights}, learner=1, **SETTINGS) as island,
  ):
    params = island.params
    while not is_done:
      time.sleep(0.02)
      stepped = take_step(
        params["weights"], rng.standard_normal(TRUTH.shape, "f")
      )
      params = island.step({"weights": stepped}, tokens=8)
      is_stored = count_masks(pathlib.Path(run), 1) == len(weights)
      is_done = multihost_utils.broadcast_one_to_all(np.array(is_stored))
    raise InterruptedError


if __name__ == "__main__":
  main(*sys.argv[1:])

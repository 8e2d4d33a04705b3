"""Times a loop that has joined a run, over the time of its own train steps.

  python -m experiments.perf.loop [--output=loop.json]

The loop of `experiments/own_loop/flax_loop.py` answers in every step. Its steps
have one core, the exchange's threads and the syncer the other. Both times are
of the same steps: stretches with and without a run differ by 10% on a shared
machine, whatever they do. So what the exchange does to the caches of a step is
left out. The process's CPU time tells the ratio where it has one core for all.

What a step's exchange costs hardly depends on the model's size: 3 to 5 ms of
the loop's time and 8 to 10 of CPU. Most of the loop's share is JAX's: to start
and compute the encoder, and to go through a hundred arrays, with cold caches.
"""

import os
import pathlib
import time
from collections.abc import Iterator

import jax
import numpy as np
from absl import flags

import ddiloco
from ddiloco.live import memory
from experiments.own_loop import flax_loop
from experiments.perf.targets import Target, command

_STEPS, _TOKENS = 96, flax_loop.BATCH * flax_loop.LENGTH


def seconds(workdir: pathlib.Path, own: int, other: int) -> np.ndarray:
  """The mean times of a train step, of a whole turn, and of a turn's CPU."""
  os.sched_setaffinity(0, {own})  # threads stay where they were started
  state, data = flax_loop.start()
  # A device computes in order: this waits for encoders, and for new parameters.
  last, turns = jax.jit(lambda x: x + 1), []
  os.sched_setaffinity(0, {other})
  with ddiloco.join(workdir, state.params, learner=0) as island:
    os.sched_setaffinity(0, {own})
    state = state.replace(params=island.params)
    while len(turns) < _STEPS:
      begun_s, cpu_s = time.perf_counter(), time.process_time()
      state, loss = flax_loop.train_step(state, next(data))
      loss.block_until_ready()
      step_s = time.perf_counter() - begun_s
      state = state.replace(params=island.step(state.params, _TOKENS))
      last(loss).block_until_ready()
      turn_s = time.perf_counter() - begun_s
      if island.tokens:  # the syncer has compiled all it needs
        turns.append((step_s, turn_s, time.process_time() - cpu_s))
  return np.mean(turns[_STEPS // 4 :], axis=0)


def measure(folder: pathlib.Path) -> Iterator[Target]:
  """Both ratios, for two sizes of the model."""
  memory.keep()  # else steps are slower, and ratios better
  own, other, *_ = sorted(os.sched_getaffinity(0))
  for width, size, bound, before in (80, 0.5, 1.05, 1.24), (256, 5, 1.02, 1.13):
    flags.FLAGS.width = width
    step_s, turn_s, cpu_s = seconds(folder / str(width), own, other)
    name = f"{size} M parameters, steps of {1e3 * step_s:.0f} ms"
    yield Target(name, turn_s / step_s, at_most=bound)
    name = "the same with one core for all"
    yield Target(name, cpu_s / step_s, at_most=bound, before=before)


if __name__ == "__main__":
  command("loop", measure)

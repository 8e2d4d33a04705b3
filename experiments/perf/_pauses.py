"""Times `island.step` beside the least work that it has to do.

The benchmark `accelerator` also runs this with an earlier release.
"""

import os
import statistics
import time
from collections.abc import Callable
from typing import Any

import msgspec

from experiments.perf._hosts import INTERVAL, read_usage
from experiments.perf._meter import Job, Meter, Shape

_Clock = Callable[[], float]


class Pause(msgspec.Struct, frozen=True):
  """The figures of one loop."""

  floor_s: float
  pause_s: float  # the mean over the second half of the steps
  interval: int  # the real H that the learner reports at the end
  counted: float  # the H that the merges in the second half amount to
  added_bytes: int  # the loop's peak memory, less what it held before joining

  @property
  def scaled_s(self) -> float:
    """The pause at H = 24. A higher H would lower it."""
    return self.pause_s * self.interval / INTERVAL


def _list_shapes(shape: Shape) -> dict[str, tuple[int, ...]]:
  width, hidden = shape.width, shape.hidden
  layer: list[tuple[int, ...]] = [(width, width)] * 4
  layer += [(width, hidden), (width, hidden), (hidden, width)]
  layer += [(width,), (width,)]
  shapes: dict[str, tuple[int, ...]] = {"embedding": (shape.vocabulary, width)}
  for i in range(shape.layers):
    shapes |= {f"layers/{i}/w{j}": x for j, x in enumerate(layer)}
  return shapes


def _time_median(work: Callable[[int], object], clock: _Clock, n: int) -> float:
  times = []
  for i in range(n):
    begun_s = clock()
    work(i)
    times.append(clock() - begun_s)
  return statistics.median(times)


def _measure(
  job: Job, params: Any, train: Callable[[Any], Any], clock: _Clock
) -> tuple[float, int, float, int]:
  """Returns the pause, the reported and the counted H, and the added memory."""
  import ddiloco

  join = ddiloco.join  # This imports its modules, whose memory is left out.
  held_bytes, pauses = read_usage(os.getpid()).resident_bytes, []
  island = join(job.run, params, learner=0)
  params, rounds = island.params, []
  for step in range(job.marks[-1]):
    params = train(params)
    time.sleep(job.step_s)
    begun_s = clock()
    params = island.step(params, tokens=1, loss=1.0 / (step + 1))
    pauses.append(clock() - begun_s)
    rounds.append(island.round)
  added_bytes = read_usage(os.getpid()).peak_bytes - held_bytes
  half = len(pauses) // 2
  counted = INTERVAL * half / max(rounds[-1] - rounds[-1 - half], 1)
  pause_s = statistics.mean(pauses[-half:])
  return pause_s, island.interval_steps, counted, added_bytes


def measure_torch(job: Job, _: Meter) -> Pause:
  """The floor is one copy and one addition of a fragment."""
  import torch

  torch.set_num_threads(1)
  shapes = _list_shapes(job.shape).items()
  params = {k: torch.nn.Parameter(0.02 * torch.randn(x)) for k, x in shapes}
  # The parts take turns, so that none is in the processor's cache.
  parts = torch.randn(8, sum(x.numel() for x in params.values()) // INTERVAL)

  def copy_and_add(i: int) -> None:
    parts[i % 8].copy_(parts[(i + 2) % 8])
    parts[(i + 4) % 8].add_(parts[(i + 6) % 8])

  def train(params: Any) -> Any:
    for x in params.values():
      x.data.view(-1)[:4096].add_(1e-4)
    return params

  floor_s = _time_median(copy_and_add, time.perf_counter, 25)
  figures = _measure(job, params, train, time.perf_counter)
  return Pause(floor_s, *figures)


def measure_jax(job: Job, _: Meter) -> Pause:
  """The floor is one jitted call on all tensors. Both are CPU times."""
  import jax
  import jax.numpy as jnp

  params = {k: jnp.full(x, 0.02) for k, x in _list_shapes(job.shape).items()}
  train = jax.jit(lambda params: jax.tree.map(lambda x: x + 1e-4, params))
  floor_s = _time_median(
    lambda _: jax.block_until_ready(train(params)), time.thread_time, 50
  )
  figures = _measure(job, params, train, time.thread_time)
  return Pause(floor_s, *figures)

"""Finds where a syncer stops keeping up, and how many shards it then needs.

  python -m experiments.perf.scale [--output=scale.json]

First, the benchmark times the array operations of a round on one core: checks,
merge, outer step and encoding, with int4 in both directions. It uses neither
outer momentum nor the spectral step. The second table has these times. The last
table has a fixed cost and a cost per update, fitted to the times for 100 M
parameters. A slower processor may exceed what the simulation assumes.

The first table shows whether shards on neighbouring cores slow each other.

The third table simulates the protocol with steps of 1 s, P = H = 24, and a tau
that covers a round. A syncer keeps up if it completes 0.9 rounds per step.
Numbers of shards whose merge time alone rules that out are not simulated. Each
shard has 64 cores, and the costs and the serial share that `ddiloco plan`
assumes. The simulation leaves out the links, which the plan includes.
"""

import math
import multiprocessing
import os
import pathlib
import threading
from collections.abc import Iterator

import numpy as np

from ddiloco.config import from_dict
from ddiloco.live import memory
from ddiloco.planning import plan
from experiments.perf.arrays import Round
from experiments.perf.simulator import calm_world
from experiments.perf.targets import (
  Label,
  Table,
  Target,
  TitledTarget,
  command,
  median_s,
)

_LEARNERS = 1, 4, 16, 64
_MEBI = 1, 16, 96, 384  # parameters of a fragment
_ANSWERS_MEBI_MAX = 8192  # values: 4.6 GB
_SHARDS = 1, 2, 3, 4, 6, 8, 12, 24
_CORES, _FRAGMENTS, _ROUNDS = 64, 24, 24
_PACE_MIN = 0.9  # rounds per step of a syncer that keeps up


def round_s(mebi: int, learners: int) -> float | None:
  """How long a round's arrays take; None where they would fill the memory."""
  if mebi * learners > _ANSWERS_MEBI_MAX:
    return None
  arrays = Round(mebi, learners, "int4")
  times = 7 if mebi <= 96 else 3  # the first ones still get new pages
  return median_s(arrays.check, times) + median_s(arrays.merge, times)


def shard_rate(core: int, ready: threading.Barrier) -> float:
  """The rounds a second of a shard on that core, while others merge too."""
  memory.keep()
  os.sched_setaffinity(0, {core})
  arrays = Round(16, 16, "int4")
  ready.wait()
  return 1 / median_s(lambda: (arrays.check(), arrays.merge()))


def shard_rates() -> Table:
  """What shards get done together, each a process with a core of its own."""
  cores, rows = sorted(os.sched_getaffinity(0)), []
  context = multiprocessing.get_context("spawn")
  for shards in (n for n in _SHARDS if n <= len(cores)):
    with context.Manager() as manager, context.Pool(shards) as pool:
      ready = manager.Barrier(shards)
      rates = pool.starmap(shard_rate, [(x, ready) for x in cores[:shards]])
    rows.append([shards, sum(rates)])
  rate = Label(
    "rounds/s of 17 M parameters, M = 16",
    "total rounds/s, with 16 updates of 17 M parameters",
  )
  return [["shards", rate], *rows]


def rounds_a_step(merge_s: float, learners: int, shards: int) -> float:
  """The pace of a simulated run with steps of a second, once under way."""
  keys = {
    "stop": {"rounds": 10**9},
    "learners": {"count": learners},
    "data": {"shards": learners},
    "sync": {"overlap_steps": min(math.ceil(1.5 * merge_s) + 2, 23)},
    "syncer": {"shards": shards},
    "sim": {"step_s": 1.0, "merge_s": merge_s},
  }
  world, marks_s = calm_world(from_dict(keys)), []
  for goal in (_ROUNDS, 2 * _ROUNDS):
    world.run(lambda goal=goal: world.committed >= goal, events_max=10**9)
    marks_s.append(world.heap.now_ns / 1e9)
  return _ROUNDS / (marks_s[1] - marks_s[0])


def measure(folder: pathlib.Path) -> Iterator[Target | Table]:
  """Times of rounds, the costs that fit them, and what follows from those."""
  memory.keep()  # before any thread: theirs would be new pages in each round
  yield shard_rates()
  os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
  rows = [[n * 2**20, *(round_s(n, m) for m in _LEARNERS)] for n in _MEBI]
  head = [
    Label(
      f"M = {m}, s", f"{m} updates, s" if m > 1 else "round with 1 update, s"
    )
    for m in _LEARNERS
  ]
  yield [["parameters", *head], *rows]
  size, *seconds = rows[2]
  fitted_ns = np.polyfit(_LEARNERS, np.array(seconds) / size * 1e9, 1)
  planned = (
    ("an answer's value", "ns per parameter and update", plan.VALUE_NS),
    ("a parameter", "fixed cost, ns per parameter", plan.STEP_NS),
  )
  for (what, title, cost_ns), fit_ns in zip(planned, fitted_ns, strict=True):
    yield TitledTarget(
      f"ns for {what} (the planner takes {cost_ns})",
      fit_ns,
      title=f"{title} (the simulation assumes {cost_ns})",
    )
  merge = Label("merge, s", "merge time with one shard, s")
  by_shards = Label("rounds a step, by shards", "shards: rounds per step")
  rows = [["model", "learners", merge, by_shards]]
  for billions in (12, 30, 100):
    for learners in _LEARNERS[1:]:
      merge_s = plan.merging_s(billions * 1e9 / _FRAGMENTS, learners, _CORES)
      paces = []
      for shards in (n for n in _SHARDS if n / merge_s >= _PACE_MIN):
        pace = rounds_a_step(merge_s, learners, shards)
        paces.append(f"{shards}: {pace:.2f}")
        if pace >= _PACE_MIN:
          break
      found = "; ".join(paces) or f"{_SHARDS[-1]} are too few"
      rows.append([f"{billions} B", learners, merge_s, found])
  yield rows


if __name__ == "__main__":
  command("scale", measure)

"""Compares what a host pays with ddiloco and with torchft, for a real model.

  pip install '.[torch]' && make .venv/torchft  # needs python3.13
  python -m experiments.perf.peer_hosts [--pauses_only] [--output=FILE]

Two hosts train the bf16 PyTorch tensors of SmolLM2-135M, or of its LoRA
adapters of rank 8. A step adds noise to a sixteenth of each tensor and then
sleeps. ddiloco has all defaults of `ddiloco.join`, so each host starts a
syncer, of which one is active. The store is a directory. torchft has the same
H = 24 and overlap of 2 steps, which allows it only 8 fragments. It has outer
momentum too, and keeps and sends everything in bf16. It runs on Python 3.13,
because it has no build for 3.14.

- The start lasts from importing the library until the first step can begin,
  with an empty compilation cache. torchft copies its first host's model later.
- A sync is one synchronization of the whole model. ddiloco's are counted in
  its event log. The first 24 steps are left out.
- H warms up from 4 to 24 in a run's first 560 steps. The first rows are the
  means of that time. After it, the benchmark observes three syncs of the model
  and six of the adapters. torchft has no warm-up.
- The pause is the time between two steps. Its CPU time is that of all threads
  of the loop's process. Other CPU times include the syncer, but not the steps
  or torchft's lighthouse.
- Memory is the peak resident size. That of the loop leaves out what it held
  before the start.
- Bytes are all that a host's processes write and read. What a host of torchft
  reads is taken from what its peer writes.

`--pauses_only` turns the warm-up off, does not wait for the end, and gives only
the pauses. It takes less than a third of the steps.

The published figures are from one run on an otherwise idle machine. torchft's
pause includes waiting for its peer, and changes by up to 60% between runs.
Ours should be at most 0.4 of it, and the aim is 0.2.
The loops share the cores with the syncer. Three syncs include only some full
versions.
"""

import contextlib
import pathlib
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np
from absl import flags
from msgspec.structs import replace

import ddiloco
from ddiloco.config import Config
from experiments.perf import _hosts, _torchft
from experiments.perf._hosts import INTERVAL, Host, Job, Mark, Model
from experiments.perf.targets import Table, Target, command

_PAUSES_ONLY = flags.DEFINE_bool(
  "pauses_only", False, "Measure only the pauses, without the warm-up of H."
)
_HOSTS = 2
# The run's age lags behind its rounds by the steps that are not merged yet.
_STEADY_ROUND = Config().sync.warmup_steps + INTERVAL
_PAUSE, _PAUSE_CPU = "pause per sync, s", "pause per sync, CPU s"
_RATIOS = {_PAUSE: ("pause", 0.4), _PAUSE_CPU: ("the pause's CPU time", 1)}
_WARMUP = "in the warm-up: "
_WRITTEN = "written, bits per synced parameter"
_READ = "read, bits per synced parameter"

_CountSyncs = Callable[[int], float]  # up to a round


class _Case(NamedTuple):
  name: str
  model: Model
  step_s: float
  syncs: int


_SMOLLM2 = Model(30, 576, 1536, 192, 49152)
_CASES = (
  _Case("SmolLM2-135M", _SMOLLM2, 1.0, 3),
  _Case("its 420 adapters (2.4 M)", replace(_SMOLLM2, rank=8), 0.25, 6),
)


def _run(
  system: str, case: _Case, folder: pathlib.Path
) -> list[dict[str, float]]:
  """Returns each host's figures; if known, the active syncer's come first."""
  with contextlib.ExitStack() as stack:
    place = str(folder / "run")
    if system == "torchft":
      place, _ = stack.enter_context(_torchft.run_lighthouse(_HOSTS, 30))
    is_short = _PAUSES_ONLY.value
    steady = _STEADY_ROUND if system == "ddiloco" else 2 * INTERVAL
    steady = INTERVAL if is_short else steady
    rounds = INTERVAL, steady + case.syncs * INTERVAL
    job = Job(system, case.model, str(folder), place, case.step_s, *rounds)
    job = replace(job, warms_up=not is_short)
    hosts = []
    for m in range(_HOSTS):
      own = replace(job, learner=m, hosts=_HOSTS, steady_round=steady)
      hosts.append(Host(own))
      stack.callback(hosts[-1].close)
    marks = _hosts.await_phase(hosts, "trained" if is_short else "left")
    if is_short:  # The syncer is killed next, and must have logged its rounds.
      time.sleep(2 * Config().live.tape_flush_s)
  count = _read_syncs(place) if system == "ddiloco" else lambda t: t / INTERVAL
  if is_short:
    return [_summarize_pauses(x, count) for x in marks]
  columns = [_summarize(x, count, case.model.count_params()) for x in marks]
  return sorted(columns, key=lambda column: -column[_WRITTEN])


def _read_syncs(run: str) -> _CountSyncs:
  table = ddiloco.load_tables(run).rounds
  rounds, merges = table["round"], table["fragments"]
  return lambda t: float(np.nansum(merges[rounds <= t])) / INTERVAL


def _summarize_pauses(
  marks: dict[str, Mark], count_syncs: _CountSyncs
) -> dict[str, float]:
  steady, trained = marks["steady"], marks["trained"]
  syncs = count_syncs(trained.round) - count_syncs(steady.round)
  return {
    "steps per sync": (trained.steps - steady.steps) / syncs,
    _PAUSE: (trained.pause_s - steady.pause_s) / syncs,
    _PAUSE_CPU: (trained.pause_cpu_s - steady.pause_cpu_s) / syncs,
  }


def _summarize(
  marks: dict[str, Mark], count_syncs: _CountSyncs, size: int
) -> dict[str, float]:
  before, joined, warm, steady, trained, left = marks.values()
  early = count_syncs(steady.round) - count_syncs(warm.round)
  early_steps, early_s = steady.steps - warm.steps, steady.wall_s - warm.wall_s
  syncs = count_syncs(trained.round) - count_syncs(steady.round)
  pairs = list(zip(steady.usage, trained.usage, strict=True))
  written = sum(b.written_bytes - a.written_bytes for a, b in pairs)
  read = sum(b.read_bytes - a.read_bytes for a, b in pairs)
  peak = _hosts.measure_learner_peak(marks, *list(marks)[1:])
  return {
    "start, CPU s": joined.cpu_s - before.cpu_s,
    f"{_WARMUP}steps per sync": early_steps / early,
    f"{_WARMUP}pause, % of the time": 100
    * (steady.pause_s - warm.pause_s)
    / early_s,
    f"{_WARMUP}all work per step, CPU s": (steady.cpu_s - warm.cpu_s)
    / early_steps,
    **_summarize_pauses(marks, count_syncs),
    "all work per sync, CPU s": (trained.cpu_s - steady.cpu_s) / syncs,
    "end, CPU s": left.cpu_s - trained.cpu_s,
    "memory added to the loop, GB": peak / 1e9,
    "memory of the syncer, GB": _hosts.measure_syncer_peak(marks) / 1e9,
    _WRITTEN: 8 * written / (syncs * size),
    _READ: 8 * read / (syncs * size),
  }


def _measure(folder: pathlib.Path) -> Iterator[Target | Table]:
  peer = f"torchft {_torchft.read_version()}"
  for i, case in enumerate(_CASES):
    active, standby = _run("ddiloco", case, folder / f"ddiloco-{i}")
    first, second = _run("torchft", case, folder / f"torchft-{i}")
    theirs = {
      row: (first[row] + second[row]) / 2 for row in first if _WARMUP not in row
    }
    ours = "ddiloco, first host", "ddiloco, second host"
    if not _PAUSES_ONLY.value:
      theirs[_READ] = theirs[_WRITTEN]
      ours = "ddiloco, active syncer", "ddiloco, standby"
    yield [
      [case.name, *ours, peer],
      *([row, active[row], standby[row], theirs.get(row)] for row in active),
    ]
    for row, (name, bound) in _RATIOS.items():
      ratio = (active[row] + standby[row]) / 2 / theirs[row]
      title = f"{case.name}: {name}, relative to torchft"
      yield Target(title, ratio, at_most=bound)
    if not _PAUSES_ONLY.value:
      yield Target(f"{case.name}: {_WRITTEN}", active[_WRITTEN], at_most=20)


if __name__ == "__main__":
  command("peer_hosts", _measure, lambda: "pauses" * _PAUSES_ONLY.value)

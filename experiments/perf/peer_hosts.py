"""Compares what a host pays with ddiloco and with torchft, for a real model.

  pip install '.[peers]'
  python -m experiments.perf.peer_hosts [--output=peer_hosts.json]

Two hosts train the bf16 PyTorch tensors of SmolLM2-135M, or of its LoRA
adapters of rank 8. A step adds noise to a sixteenth of each tensor and then
sleeps. ddiloco has all defaults of `ddiloco.join`, so each host starts a
syncer, of which one is active. The store is a directory. torchft has the same
H = 24 and overlap of 2 steps, which allows it only 8 fragments. It has outer
momentum too, and keeps and sends everything in bf16.

- The start lasts from importing the library until the first step can begin,
  with an empty compilation cache. torchft copies its first host's model later.
- A sync is one synchronization of the whole model. After the first, the
  benchmark observes two of the model and six of the adapters.
- The pause is the time between two steps. Its CPU time is that of all threads
  of the loop's process. Other CPU times include the syncer, but not the steps
  or torchft's lighthouse.
- Memory is the peak resident size. That of the loop leaves out what it held
  before the start.
- Bytes are all that a host's processes write and read. What a host of torchft
  reads is taken from what its peer writes.

The published figures are from one run on an otherwise idle machine. torchft's
pause includes waiting for its peer, and changes by up to 60% between runs.

Our pause is mostly copies for the model. For the adapters, it is mostly the
dispatch of three programs for each tensor. A fifth of the model is one
embedding, whose copies raise the peaks. Two syncs include only some full
versions; by calculation, a long run writes 16.5 bits of arrays.
"""

import contextlib
import importlib.metadata
import pathlib
import sys
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from experiments.perf import _hosts
from experiments.perf._hosts import INTERVAL, Host, Job, Mark, Model
from experiments.perf.targets import Table, Target, command

_HOSTS = 2
_PAUSE, _PAUSE_CPU = "pause per sync, s", "pause per sync, CPU s"
_WRITTEN = "written, bits per synced parameter"
_READ = "read, bits per synced parameter"


class _Case(NamedTuple):
  name: str
  model: Model
  step_s: float
  syncs: int


_SMOLLM2 = Model(30, 576, 1536, 192, 49152)
_CASES = (
  _Case("SmolLM2-135M", _SMOLLM2, 1.0, 2),
  _Case("its 420 adapters (2.4 M)", replace(_SMOLLM2, rank=8), 0.25, 6),
)


def _run(
  system: str, case: _Case, folder: pathlib.Path
) -> list[dict[str, float]]:
  """Returns each host's figures, beginning with the one that writes most."""
  with contextlib.ExitStack() as stack:
    place = str(folder / "run")
    if system == "torchft":
      from torchft.coordination import LighthouseServer

      lighthouse = LighthouseServer("127.0.0.1:0", _HOSTS, 30_000, 10, 30_000)
      stack.callback(lighthouse.shutdown)
      place = f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}"
    rounds = INTERVAL, (1 + case.syncs) * INTERVAL
    hosts = []
    for m in range(_HOSTS):
      job = Job(system, case.model, str(folder), place, case.step_s, *rounds)
      hosts.append(Host(replace(job, learner=m, hosts=_HOSTS)))
      stack.callback(hosts[-1].close)
    marks = _hosts.await_phase(hosts, "left")
  columns = [_summarize(x, case.model.count_params()) for x in marks]
  return sorted(columns, key=lambda column: -column[_WRITTEN])


def _summarize(marks: dict[str, Mark], size: int) -> dict[str, float]:
  before, joined, warm, trained, left = marks.values()
  syncs = (trained.round - warm.round) / INTERVAL
  pairs = list(zip(warm.usage, trained.usage, strict=True))
  written = sum(b.written_bytes - a.written_bytes for a, b in pairs)
  read = sum(b.read_bytes - a.read_bytes for a, b in pairs)
  peak = _hosts.measure_learner_peak(marks, "joined", "warm", "trained", "left")
  return {
    "start, CPU s": joined.cpu_s - before.cpu_s,
    "steps per sync": (trained.steps - warm.steps) / syncs,
    _PAUSE: (trained.pause_s - warm.pause_s) / syncs,
    _PAUSE_CPU: (trained.pause_cpu_s - warm.pause_cpu_s) / syncs,
    "all work per sync, CPU s": (trained.cpu_s - warm.cpu_s) / syncs,
    "end, CPU s": left.cpu_s - trained.cpu_s,
    "memory added to the loop, GB": peak / 1e9,
    "memory of the syncer, GB": _hosts.measure_syncer_peak(marks) / 1e9,
    _WRITTEN: 8 * written / (syncs * size),
    _READ: 8 * read / (syncs * size),
  }


def _measure(folder: pathlib.Path) -> Iterator[Target | Table]:
  try:
    peer = f"torchft {importlib.metadata.version('torchft-nightly')}"
  except importlib.metadata.PackageNotFoundError as error:
    sys.exit(f"error: {error}. Install it: pip install '.[peers]'")
  for i, case in enumerate(_CASES):
    active, standby = _run("ddiloco", case, folder / f"ddiloco-{i}")
    first, second = _run("torchft", case, folder / f"torchft-{i}")
    theirs = {row: (first[row] + second[row]) / 2 for row in first}
    theirs[_READ] = theirs[_WRITTEN]
    yield [
      [case.name, "ddiloco, active syncer", "ddiloco, standby", peer],
      *([row, active[row], standby[row], theirs[row]] for row in active),
    ]
    for row, name in (_PAUSE, "pause"), (_PAUSE_CPU, "the pause's CPU time"):
      ratio = (active[row] + standby[row]) / 2 / theirs[row]
      yield Target(f"{case.name}: {name}, relative to torchft", ratio, None, 1)
    yield Target(f"{case.name}: {_WRITTEN}", active[_WRITTEN], at_most=20)


if __name__ == "__main__":
  command("peer_hosts", _measure)

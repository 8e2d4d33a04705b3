"""Measures a step's MFU, and the throughput that synchronization costs.

  pip install '.[torch]'
  python -m experiments.perf.accelerator [--output=accelerator.json]
  python -m experiments.perf.accelerator --kinds=jax --learners=2 --models=small
  python -m experiments.perf.accelerator --pauses=torch,jax,memory

There are five kinds of learner: the built-in model, a JAX loop, a PyTorch loop,
and the callbacks for transformers and for Keras on JAX. Those whose libraries
are missing are left out. Each trains alone, and then as the first learner of a
run with the default synchronization. The syncer runs on the same machine's CPU,
and the store is a directory. Checkpoints and evaluations are turned off.

- *Lost* is the share by which the learner takes fewer steps a second than it
  does alone. Steps are counted from the run's first merge.
- H warms up only with two or more learners, and only as far as their pauses
  allow. The warm-up is shortened from 560 steps to 72, of which the last 60 are
  timed. Its H is the mean of what the learner reports.
- The *later* steps begin 24 steps after any warm-up. Their H is counted from
  the merged rounds. **A loss at a higher H than 24 understates the cost.**
- Added CPU time is that of all threads of the learner, without the syncer.
- The other learners are threads of one more process, and their steps sleep.
  They are JAX loops, or built-in learners in a run of the built-in model.

**On a GPU**, the steps train `pretrain:124m` on 32 random sequences of 1,024
tokens, and 240 later steps are timed. The JAX loop calls the built-in step.
PyTorch has the same architecture in bfloat16 autocast, with compiled layers and
fused AdamW. MFU counts only the model's useful operations, so it counts half of
causal attention's. The aims are 50% MFU and at most 2% lost.

All kinds compile side by side, and are then timed in turn. The benchmark gives
up after 465 s, and `--output` gets each result as it arrives. Each JAX process
takes a quarter of the GPU's memory, which is meant for an H200. On a smaller
GPU, lower `--rows`. `--nosleep` runs this branch on a CPU, with a tiny model.

**On a CPU**, a step changes every tensor and then sleeps, and 48 later steps
are timed. The model `large` has 3.9 M parameters in 24 tensors, and `small` has
0.4 M in 332. In PyTorch, which joins projections, they have 18 and 242 tensors.
A step lasts 40 ms, or 80 ms with eight learners, which would otherwise need
more than two cores. These figures have three limits:

- A loop's thread sleeps with its step, so all its time in `island.step` is
  lost. With JAX on an accelerator, that time overlaps the step. The built-in
  learner's sleeping steps are queued as on a device.
- The processes share the cores, and the CPU does the arithmetic that a JAX
  learner would leave to its device.
- A cell is a few seconds of one run, so only large differences mean something.

With `--pauses`, one learner has all defaults. Its time is the mean of the
second half of 288 steps with PyTorch, and of 1,440 with JAX. That mean is
multiplied by the H that it reports last, over 24, because a higher H would
lower it. A syncer that stalls makes the counted H higher still. Scaling by that
one gives an upper bound, because it also multiplies the fixed cost of a step.
With PyTorch it is elapsed time, and the floor is one copy and one addition of
a fragment. With JAX it is the thread's CPU time, and the floor is one jitted
call on all tensors. Added memory is the peak resident size of the loop's
process while it joins and trains, less what it held before. The comparison with
the last release needs the git history, or `--baseline=CHECKOUT`.

**The PyTorch loop misses its bound of 3 on two cores.** The syncer needs more
than both, so H triples, and the scaling triples each step's fixed cost too. The
loop also copies twice: once to send, and once to keep its last step's weights.
Those copies compete with the syncer, whereas the floor is timed on idle cores.

The benchmark needs Linux, and **has not run on a GPU**.
"""

import contextlib
import importlib.metadata
import importlib.util
import itertools
import math
import pathlib
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
from absl import app, flags
from msgspec.structs import replace

from ddiloco.engine import peaks
from ddiloco.live import accelerators
from ddiloco.lm import flops
from experiments.perf import _baseline, _jax_learners
from experiments.perf._hosts import INTERVAL
from experiments.perf._meter import WARMUP_STEPS, Job, Mark, Shape
from experiments.perf._pauses import Pause
from experiments.perf._worker import KINDS, JobError, Worker
from experiments.perf.targets import Table, Target, command
from experiments.pretrain.config import SIZES

_124M = SIZES["124m"]
_SHAPES = {
  "124m": Shape(
    _124M.layers, _124M.width, _124M.heads, _124M.hidden, 50_257, 1024, 32
  ),
  "large": Shape(2, 320, 5, 896, 4096),
  "small": Shape(30, 32, 1, 96, 256),
  "tiny": Shape(2, 16, 1, 32, 256, rows=2),
}

_KINDS = flags.DEFINE_list(
  "kinds", None, f"Of {', '.join(KINDS)}; default: all that are installed."
)
_MODELS = flags.DEFINE_list(
  "models",
  None,
  f"Of {', '.join(_SHAPES)}; default: 124m on a GPU, else large and small.",
)
_LEARNERS = flags.DEFINE_list(
  "learners", None, "Numbers of learners; default: 1 on a GPU, else 1, 2 and 8."
)
_PAUSES = flags.DEFINE_list(
  "pauses",
  None,
  "Time island.step beside its floor instead; of torch, jax and memory.",
)
_SLEEP = flags.DEFINE_bool(
  "sleep", None, "Whether the steps sleep; default: unless there is a GPU."
)
_ROWS = flags.DEFINE_integer(
  "rows", None, "Sequences in a step; default: 32 for 124m.", lower_bound=1
)
_LIMIT_S = flags.DEFINE_float(
  "limit_s", None, "Time after which it gives up; default: 465 s on a GPU."
)
_BASELINE = flags.DEFINE_string("baseline", "", _baseline.HELP)

_NEEDS = {
  "torch": ("torch",),
  "transformers": ("torch", "transformers", "accelerate"),
  "keras": ("keras",),
}
_TITLES = {
  "built-in": "built-in model",
  "jax": "JAX loop",
  "torch": "PyTorch loop",
  "transformers": "transformers callback",
  "keras": "Keras callback",
}
_GPU_LIMIT_S, _JOB_MAX_S = 465.0, 300.0
_COMPILING_SHARE = 0.55  # of the time limit
# The processes that have compiled share the GPU until their turn is over.
_JAX_MEMORY, _JAX_MEMORY_SHARE = "XLA_PYTHON_CLIENT_MEM_FRACTION", "0.25"
_ON_CPU = {"JAX_PLATFORMS": "cpu"}
# Steps: those before the first mark may compile.
_REHEARSED, _BARE, _BARE_SLEEPING = (48,), (12, 60), (4, 16)
_WARMUP = 12, WARMUP_STEPS
_LATER_STEPS, _LATER_STEPS_SLEEPING = 240, 48
_HEAD = [
  "learner",
  "model",
  "learners",
  "step alone, ms",
  "warm-up: lost, %",
  "warm-up: H",
  "later: lost, %",
  "later: H",
  "later: added CPU ms a step",
]


class _Phase(NamedTuple):
  """The means of the steps between two marks."""

  step_s: float
  cpu_s: float
  interval: float


def _average(first: Mark, last: Mark) -> _Phase:
  steps, syncs = last.steps - first.steps, last.syncs - first.syncs
  return _Phase(
    (last.wall_s - first.wall_s) / steps,
    (last.cpu_s - first.cpu_s) / steps,
    steps / syncs if syncs else 0.0,
  )


def _has_gpu() -> bool:
  found = accelerators.find()
  return found.kind == accelerators.GPU and bool(found.numbers)


def _sleeps() -> bool:
  return not _has_gpu() if _SLEEP.value is None else _SLEEP.value


def _is_installed(kind: str) -> bool:
  return all(map(importlib.util.find_spec, _NEEDS.get(kind, ())))


def _choose(
  flag: flags.FlagHolder[list[str] | None], known: list[str], usual: list[str]
) -> list[str]:
  chosen = usual if flag.value is None else flag.value
  if unknown := [x for x in chosen if x not in known]:
    raise app.UsageError(
      f"--{flag.name} has {', '.join(unknown)}. Choose from {', '.join(known)}."
    )
  return chosen


class _Bench:
  """Runs jobs in their workers, within the time limit."""

  def __init__(self, folder: pathlib.Path, limit_s: float) -> None:
    self.begun_s, self.limit_s = time.monotonic(), limit_s
    self._folder = folder
    self._workers: dict[str, Worker] = {}

  def get_worker(self, kind: str, checkout: str = "") -> Worker:
    if kind not in self._workers:
      variables = {"KERAS_BACKEND": "jax", "HF_HUB_OFFLINE": "1"}
      if _has_gpu():
        variables["CUDA_VISIBLE_DEVICES"] = str(accelerators.find().numbers[0])
      if _sleeps() or kind not in ("built-in", "jax", "keras"):
        variables |= _ON_CPU
      else:
        variables[_JAX_MEMORY] = _JAX_MEMORY_SHARE
      log = self._folder / f"{kind}.log"
      self._workers[kind] = Worker(log, variables, checkout)
    return self._workers[kind]

  def submit(self, job: Job) -> Job:
    """Begins a job in a new folder, and returns the job with that folder."""
    if time.monotonic() > self.begun_s + self.limit_s:
      raise JobError("out of time")
    job = replace(job, folder=tempfile.mkdtemp(dir=self._folder))
    self.get_worker(job.kind).submit(job)
    return job

  def await_result[T](
    self, job: Job, kind: type[T], *others: Worker, share: float = 1.0
  ) -> T:
    """Waits for a job, for at most that share of the time limit."""
    end_s = self.begun_s + share * self.limit_s
    end_s = min(end_s, time.monotonic() + _JOB_MAX_S)
    return self.get_worker(job.kind).await_result(job, kind, end_s, *others)

  def time_steps(self, job: Job, peer_step_s: float = 0.0) -> list[Mark]:
    """Runs a learner, and any peers with sleeping steps."""
    job = self.submit(job)
    if job.learners < 2:
      return self.await_result(job, list[Mark])
    kind = "built-in peers" if job.kind == "built-in" else "loop peers"
    peers = self.get_worker("peers")
    peers.submit(replace(job, kind=kind, step_s=peer_step_s, learner=1))
    try:
      return self.await_result(job, list[Mark], peers)
    except JobError:
      self.close("peers", job.kind)
      raise

  def close(self, *kinds: str) -> None:
    """Ends these workers, or else all."""
    for kind in kinds or list(self._workers):
      if worker := self._workers.pop(kind, None):
        worker.close()


def _choose_step_s(learners: int) -> float:
  """Returns a sleep in which two cores can serve so many learners."""
  return 0.04 if learners <= 2 else 0.01 * learners


def _time_alone(bench: _Bench, job: Job) -> _Phase:
  marks = _BARE_SLEEPING if job.step_s else _BARE
  return _average(*bench.time_steps(replace(job, marks=marks, learners=0)))


def _measure_cell(bench: _Bench, job: Job) -> list[Any]:
  """Returns the figures of `_HEAD`."""
  bare = [_time_alone(bench, job)]
  warmup = _WARMUP if job.learners > 1 else ()  # A lone learner has none.
  begin = max(warmup, default=0) + INTERVAL
  steps = _LATER_STEPS_SLEEPING if job.step_s else _LATER_STEPS
  job = replace(job, marks=(*warmup, begin, begin + steps))
  *early, first, last = bench.time_steps(job, job.step_s or bare[0].step_s)
  if not job.step_s:  # A device's speed drifts as it gets warm.
    with contextlib.suppress(JobError):
      bare.append(_time_alone(bench, job))
  step_s, cpu_s, _ = map(statistics.mean, zip(*bare, strict=True))
  figures: list[Any] = [1e3 * step_s, None, None]
  if early:
    phase = _average(*early)
    figures[1:] = 100 * (1 - step_s / phase.step_s), phase.interval
  phase, rounds = _average(first, last), last.round - first.round
  # This H is counted, so it also shows a syncer that has only begun to lag.
  interval = INTERVAL * steps / rounds if rounds else "no merge"
  lost = 100 * (1 - step_s / phase.step_s)
  return [*figures, lost, interval, 1e3 * (phase.cpu_s - cpu_s)]


def _measure_cells(
  bench: _Bench, kind: str, shapes: dict[str, Shape], counts: list[int]
) -> Iterator[Target | Table]:
  for (model, shape), count in itertools.product(shapes.items(), counts):
    step_s = _choose_step_s(count) if _sleeps() else 0.0
    names = [_TITLES[kind], model, count]
    try:
      figures = _measure_cell(bench, Job(kind, shape, step_s, learners=count))
    except JobError as error:
      yield [_HEAD, [*names, f"failed: {error}", *[None] * 5]]
      continue
    yield [_HEAD, [*names, *figures]]
    if not step_s and count == 1:
      name = f"{_TITLES[kind]}, {model}: throughput lost, %"
      yield Target(name, figures[3], at_most=2)
  bench.close(kind)


def _compile(bench: _Bench, kinds: list[str], shape: Shape) -> list[str]:
  """Runs all kinds briefly, side by side; returns those that have succeeded."""
  rehearsal = Job("", shape, 0.0, _REHEARSED, learners=1)
  ready = []
  for job in [bench.submit(replace(rehearsal, kind=x)) for x in kinds]:
    try:
      bench.await_result(job, list[Mark], share=_COMPILING_SHARE)
      ready.append(job.kind)
    except JobError:  # It gets another try at the end, with the whole device.
      bench.get_worker(job.kind).variables[_JAX_MEMORY] = "0.8"
  seconds = time.monotonic() - bench.begun_s
  print(f"{seconds:.0f} s: compiled {', '.join(ready)}", file=sys.stderr)
  return ready


def _read_device() -> str:
  if not _has_gpu():
    return "the CPU"
  line = ["nvidia-smi", "--query-gpu=name", "--format=csv,noheader"]
  line.append(f"--id={accelerators.find().numbers[0]}")
  try:
    return subprocess.check_output(line, text=True).strip()
  except OSError, subprocess.CalledProcessError:
    return "a GPU"


def _measure_speed(
  bench: _Bench, kind: str, model: str, shape: Shape
) -> Iterator[Target | Table]:
  """Times the bare step of the built-in model or of PyTorch."""
  device = _read_device()
  head = [f"{shape.rows} x {shape.length} tokens on {device}"]
  head += ["step, ms", "TFLOP/s", "MFU, %"]
  name = f"{'built-in' if kind == 'built-in' else 'compiled PyTorch'}, {model}"
  try:
    step_s = _time_alone(bench, Job(kind, shape, 0.0)).step_s
  except JobError as error:
    yield [head, [name, f"failed: {error}", None, None]]
    return
  config = _jax_learners.make_config(shape)
  rate = shape.rows * flops.per_sequence(config).model / step_s
  mfu = 100 * rate / peak if (peak := peaks.peak_flops(device)) else None
  yield [head, [name, 1e3 * step_s, rate / 1e12, mfu]]
  if mfu and kind == "built-in":
    yield Target(f"{name}: MFU, %", mfu, at_least=50)


def _measure_real_steps(
  bench: _Bench, kinds: list[str], model: str, shape: Shape, counts: list[int]
) -> Iterator[Target | Table]:
  ready = _compile(bench, kinds, shape)
  for group in ready, [x for x in kinds if x not in ready]:
    for kind in (x for x in group if x in ("built-in", "torch")):
      yield from _measure_speed(bench, kind, model, shape)
    for kind in group:
      yield from _measure_cells(bench, kind, {model: shape}, counts)


_PAUSE_JOBS = {
  "torch": Job("torch pause", _SHAPES["124m"], 0.07, (288,)),
  "jax": Job("jax pause", Shape(30, 16, 1, 42, 256), 0.01, (1440,)),
}
_PAUSE_TITLES = {
  "torch": "PyTorch, 124 M, steps of 70 ms",
  "jax": "JAX, 271 tensors, steps of 10 ms",
}
_PAUSE_BOUNDS = {"torch": 3, "jax": 4}
_PAUSE_HEAD = [
  "in `island.step`",
  "ms a step",
  "reported H",
  "counted H",
  "ms at H = 24",
  "floor, ms",
  "added memory, GB",
]


def _time_pause(bench: _Bench, library: str, checkout: str = "") -> Pause:
  job = _PAUSE_JOBS[library]
  bench.get_worker(job.kind, checkout)
  try:
    return bench.await_result(bench.submit(job), Pause)
  finally:
    bench.close(job.kind)


def _tabulate_pause(title: str, x: Pause) -> Table:
  times = 1e3 * x.pause_s, x.interval, x.counted, 1e3 * x.scaled_s
  return [_PAUSE_HEAD, [title, *times, 1e3 * x.floor_s, x.added_bytes / 1e9]]


def _measure_pause(
  bench: _Bench, library: str, baseline: str
) -> Iterator[Target | Table]:
  title = _PAUSE_TITLES[library]
  try:
    ours = _time_pause(bench, library)
    yield _tabulate_pause(title, ours)
    name = f"{title}: time at H = 24 over the floor"
    ratio = ours.scaled_s / ours.floor_s
    yield Target(name, ratio, at_most=_PAUSE_BOUNDS[library])
    ratio *= ours.counted / ours.interval
    yield Target(f"{title}: the same, scaled by the counted H", ratio)
    if baseline:
      other = (
        "the other checkout"
        if _BASELINE.value
        else f"release {_baseline.RELEASE}"
      )
      theirs = _time_pause(bench, library, baseline)
      yield _tabulate_pause(f"the same with {other}", theirs)
      name = f"{title}: added memory, relative to {other}"
      yield Target(name, ours.added_bytes / theirs.added_bytes, at_most=1.1)
  except JobError as error:
    yield [_PAUSE_HEAD, [title, f"failed: {error}", *[None] * 5]]


def _list_versions(kinds: list[str]) -> Table:
  names = ["jax", *(x for x in kinds if x in _NEEDS)]
  versions = map(importlib.metadata.version, names)
  return [["Python", *names], [platform.python_version(), *versions]]


def _measure(folder: pathlib.Path) -> Iterator[Target | Table]:
  jax.config.update("jax_platforms", "cpu")  # The GPU is the workers'.
  sleeps, installed = _sleeps(), [x for x in KINDS if _is_installed(x)]
  kinds = _choose(_KINDS, installed, [] if _PAUSES.value else installed)
  usual = ["large", "small"] if sleeps else ["124m" if _has_gpu() else "tiny"]
  shapes = {
    x: replace(_SHAPES[x], rows=_ROWS.value or _SHAPES[x].rows)
    for x in _choose(_MODELS, list(_SHAPES), usual)
  }
  numbers = [str(x) for x in range(1, 9)]
  usual = ["1", "2", "8"] if sleeps else ["1"]
  counts = [int(x) for x in _choose(_LEARNERS, numbers, usual)]
  known = ["torch", "memory", "jax"] if "torch" in installed else ["jax"]
  pauses = _choose(_PAUSES, known, [])
  baseline = ""
  if "memory" in pauses:
    (folder / "release").mkdir()
    baseline = str(_baseline.find(_BASELINE.value, folder / "release"))
  limit_s = _LIMIT_S.value or (_GPU_LIMIT_S if _has_gpu() else math.inf)
  with contextlib.closing(_Bench(folder, limit_s)) as bench:
    if baseline or "torch" in pauses:
      yield from _measure_pause(bench, "torch", baseline)
    if "jax" in pauses:
      yield from _measure_pause(bench, "jax", "")
    for kind in kinds if sleeps else ():
      yield from _measure_cells(bench, kind, shapes, counts)
    for model, shape in () if sleeps else shapes.items():
      yield from _measure_real_steps(bench, kinds, model, shape, counts)
  yield _list_versions(kinds)


def _name_part() -> str:
  if _PAUSES.value:
    return "pauses"
  return "" if _sleeps() else "gpu"


if __name__ == "__main__":
  command("accelerator", _measure, _name_part)

"""Measures the syncer's CPU time and memory for the 12 B flagship config.

  python -m experiments.perf.syncer [--output=syncer.json] [--all_shapes]

CPU time is measured on fragments of `experiments/flagship` at their true size
of 123 M parameters. The config has 19 fragment shapes. The benchmark times four
of them, or all with `--all_shapes`. Each time covers all threads of the
process, and is the median of five rounds after four warm-up rounds.

A round checks four int4 updates, merges them by their gradient magnitudes,
takes the default outer step, encodes it as int4, and computes all checksums.
"Applying a stored step" decodes an int4 outer step and adds it to a fragment.
The default codec has these four bits during its warm-up.

Memory is the peak resident size of a process that holds the syncer's arrays for
a language model in 97 fragments. The process creates a run or takes one over,
and then merges each of its fragments twice. An idle standby only compiles its
programs. The outer step is SGD without momentum, or else the default. The
store's buffers are not included.

Each case runs in its own process, with 18 M and with 184 M parameters. Bytes
per parameter are the difference between the two peaks, divided by the
difference in parameters. That leaves out Python, JAX and the compiled programs.
For a shard, only its own parameters count.

The benchmark needs Linux and 7 GB of memory.

With `--baseline=CHECKOUT`, it instead compares the CPU time of live syncers
with that of another checkout, which needs PyTorch. The checkouts take turns,
with hosts as in `peer_hosts`, but without H's warm-up. The active syncer's
start lasts until its loop has joined, with an empty compilation cache. A sync
includes its work on the store. This checkout's loops send gradient magnitudes.

A young run writes a restore point after 1, 2, 4, 8, ... syncs. So the early
syncs, 2 to 5, include three points. The later ones, 6 to 8, include none, like
nearly all syncs of a long run.
"""

import concurrent.futures
import contextlib
import math
import multiprocessing
import pathlib
import re
import statistics
import sys
import time
from collections.abc import Iterator, Sequence

import numpy as np
from absl import flags
from msgspec.structs import replace

from ddiloco.algo import codecs
from ddiloco.config import Config, from_dict
from ddiloco.engine import loading, sizes
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.syncer.arrays import SyncerArrays
from ddiloco.live import memory
from ddiloco.live.memory import FirstRounds
from experiments.flagship import config as flagship
from experiments.perf import _baseline, _hosts, _rounds
from experiments.perf._hosts import INTERVAL, Host, Job, Mark, Model
from experiments.perf.targets import Label, Table, Target, TitledTarget, command

ALL_SHAPES = flags.DEFINE_bool("all_shapes", False, "Time every shape.")
BASELINE = flags.DEFINE_string("baseline", "", "Checkout to compare with.")
_LIVE_MODELS = {
  "adapters": Model(30, 576, 1536, 192, 49152, rank=8),  # 420 tensors, 2.4 M
  "small": Model(6, 384, 1024, 384, 4096),  # 56 tensors, 12 M
  "wide": Model(2, 1024, 4096, 1024, 8192),  # 20 tensors, 42 M
}
MODELS = flags.DEFINE_multi_enum(
  "model", list(_LIVE_MODELS), list(_LIVE_MODELS), "Models for --baseline."
)
HOSTS = flags.DEFINE_integer("hosts", 2, "Hosts for --baseline.", lower_bound=2)
_LIVE_STEP_S = 0.25
_LATER_ROUND, _LAST_ROUND = 5 * INTERVAL, 8 * INTERVAL - 4
_SHARDS = 4
_WARM_ROUNDS, _TIMED_ROUNDS = 4, 5
_REAL_FRAGMENT = ((48, 15360, 166),)
# The most frequent shape, a part of the embedding, and the shortest last axis.
_OTHERS = (
  ((48, 3840, 665),),
  ((262144, 467),),
  ((48, 3840, 8, 76), (48, 3840, 8, 7)),
)
_WIDTHS = (120, 384)  # of the two models
# Name, outer momentum, shards, what the process does, and the target.
_CASES = (
  ("a standby has compiled", 0.0, 1, "wait", None),
  ("creates a run and merges", 0.0, 1, "create", 10),
  ("takes over and merges", 0.0, 1, "load", 10),
  ("creates a run and merges, with momentum", 0.9, 1, "create", 14),
  ("takes over and merges, with momentum", 0.9, 1, "load", 14),
  (f"one of {_SHARDS} shards creates a run", 0.0, _SHARDS, "create", 10),
  (f"one of {_SHARDS} shards takes over", 0.0, _SHARDS, "load", 10),
)
_CASE_TITLES = {"a standby has compiled": "an idle standby"}


def cpu_ns(config: Config, shapes: codecs.Shapes) -> tuple[float, float]:
  """CPU ns a parameter: of a round, and of adding a stored step."""
  config = config.with_keys("sync", num_fragments=1)
  tensors = [np.full(shape, 0.02, np.float32) for shape in shapes]
  codec = loading.make_codec(config)
  arrays = SyncerArrays(config, loading.lay_out(config, tensors), codec)
  arrays.initialise(tensors)
  del tensors
  arrays.warm_up()
  update, rounds, additions = _rounds.make_update(config, shapes), [], []
  for t in range(1, _WARM_ROUNDS + _TIMED_ROUNDS + 1):
    begun = time.process_time_ns()
    _rounds.run_round(arrays, t, 0, update)
    rounds.append(time.process_time_ns() - begun)
  assert arrays.downlink is not None
  params = codecs.to_bytes(arrays.capture()[0].params)
  step = _rounds.make_payload(codec, shapes)
  for _ in range(4):
    begun = time.process_time_ns()
    params = arrays.downlink.add(0, params, step)
    additions.append(time.process_time_ns() - begun)
  size = sum(map(math.prod, shapes))
  name = _rounds.format_shapes(shapes)
  print(f"{name}: {min(rounds) / size:.1f} ns at best", file=sys.stderr)
  # The first ones run on memory that the kernel has yet to provide.
  return (
    statistics.median(rounds[_WARM_ROUNDS:]) / size,
    statistics.median(additions[1:]) / size,
  )


def _model(width: int, momentum: float) -> Config:
  """A decoder with a fragment for each of 96 layers, and one for the rest."""
  values = flagship.get_config("emulated").to_dict()
  values["sync"] |= {
    "num_fragments": 97,
    "interval_steps": 97,
    "fragmentation": "layer_strided",
  }
  values["model"] |= {
    "layers": 96,
    "width": width,
    "hidden": width * 10 // 3,
    "heads": 6,
    "kv_heads": 3,
    "head_width": width // 6,
    "scan_layers": True,
  }
  values["outer"]["momentum"] = momentum
  return from_dict(values)


def peak_bytes(config: Config, shards: int, role: str) -> tuple[int, int]:
  """This process's peak size as a syncer, and the parameters that it owns."""
  compute = JaxCompute(config, "", lazy=True)
  compute.without_state(creates=role == "create")
  layout = compute.model.layout
  owned = range(0, layout.num_fragments, shards)
  arrays = compute.syncer_arrays(new=role == "create")
  if role == "create":
    for _, fragment in arrays.create(owned):
      arrays.pack(fragment)
  elif role == "load":
    stored = sizes.of_config(config)
    for p in owned:
      arrays.load(p, b"<" * stored.params[p], b"0" * stored.outer[p])
  arrays.keep(owned)
  arrays.warm_up()
  memory.release()  # as the driver does when an incarnation has begun
  first_rounds = FirstRounds(layout.num_fragments)
  if role != "wait":
    for t, p in enumerate([*owned, *owned], 1):
      update = _rounds.make_update(config, layout.shapes(p))
      arrays.pack(_rounds.run_round(arrays, t, p, update))
      first_rounds.committed()
  status = pathlib.Path("/proc/self/status").read_text("utf-8")
  (kibibytes,) = re.findall(r"VmHWM:\s*(\d+)", status)
  return 1024 * int(kibibytes), sum(map(layout.fragment_bytes, owned)) // 4


def _peak(width: int, case: int) -> tuple[int, int]:
  """`peak_bytes` of one case."""
  name, momentum, shards, role, _ = _CASES[case]
  peak = peak_bytes(_model(width, momentum), shards, role)
  print(f"width {width}, {name}: {peak[0]:,} bytes", file=sys.stderr)
  return peak


def measure_cpu() -> Iterator[Target | Table]:
  """The CPU time for the flagship's fragments."""
  config = from_dict(flagship.get_config().to_dict())
  program = loading.load_program(config, None, "")
  layout = loading.lay_out(config, loading.abstract_params(program))
  shapes = dict.fromkeys(map(layout.shapes, range(layout.num_fragments)))
  chosen = [x for x in shapes if x == _REAL_FRAGMENT or x in _OTHERS]
  times = {
    x: cpu_ns(config, x) for x in (shapes if ALL_SHAPES.value else chosen)
  }
  rounds, additions = zip(*times.values(), strict=True)
  real = _rounds.format_shapes(_REAL_FRAGMENT)
  name = f"a round of {real}, CPU ns a parameter"
  title = f"a round with a fragment of {real}, CPU ns per parameter"
  yield TitledTarget(name, times[_REAL_FRAGMENT][0], at_most=10, title=title)
  yield TitledTarget(
    "… of the slowest shape",
    max(rounds),
    at_most=10,
    title="the same, for the slowest shape",
  )
  yield TitledTarget(
    "adding a stored step, the slowest shape",
    max(additions),
    title="applying a stored outer step, slowest shape, CPU ns per parameter",
  )
  yield [
    [
      "fragment",
      Label("round, CPU ns", "round, CPU ns per parameter"),
      Label(
        "adding a step, CPU ns", "applying a stored step, CPU ns per parameter"
      ),
    ],
    *([_rounds.format_shapes(x), *pair] for x, pair in times.items()),
  ]


def _memory_results(
  smaller: Sequence[tuple[int, int]], larger: Sequence[tuple[int, int]]
) -> Iterator[Target | Table]:
  """The figures from the peaks of both models."""
  head = Label("peak size, MB", "peak memory, MB")
  peaks: Table = [[head, "18 M parameters", "184 M parameters"]]
  for (name, *_, target), (small, few), (large, many) in zip(
    _CASES, smaller, larger, strict=True
  ):
    title = _CASE_TITLES.get(name, name)
    peaks.append([Label(name, title), small / 1e6, large / 1e6])
    slope = (large - small) / (many - few)
    yield TitledTarget(
      f"bytes a parameter: {name}",
      slope,
      at_most=target,
      title=f"bytes per parameter: {title}",
    )
  yield peaks


def _time_syncers(
  model: Model, folder: pathlib.Path, checkout: str = ""
) -> dict[str, float]:
  """Returns the CPU seconds of the syncers of a run."""
  places = str(folder), str(folder / "run")
  job = Job("ddiloco", model, *places, _LIVE_STEP_S, INTERVAL, _LAST_ROUND)
  job = replace(job, hosts=HOSTS.value, steady_round=_LATER_ROUND)
  job = replace(job, checkout=checkout, warms_up=False)
  with contextlib.ExitStack() as stack:
    hosts = []
    for m in range(job.hosts):
      hosts.append(Host(replace(job, learner=m, has_moments=not checkout)))
      stack.callback(hosts[-1].close)
    marks = _hosts.await_phase(hosts, "trained")
  standby, *_, active = sorted(marks, key=lambda x: x["trained"].usage[1].cpu_s)

  def time_sync(first: Mark, last: Mark) -> float:
    syncs = (last.round - first.round) / INTERVAL
    return (last.usage[1].cpu_s - first.usage[1].cpu_s) / syncs

  return {
    "an early sync": time_sync(active["warm"], active["steady"]),
    "a later sync": time_sync(active["steady"], active["trained"]),
    "the active syncer's start": active["joined"].usage[1].cpu_s,
    # It may compile long after the loops have joined, and then only waits.
    "a standby's start": standby["trained"].usage[1].cpu_s,
  }


def _compare(folder: pathlib.Path) -> Iterator[Target | Table]:
  """The live syncers of this checkout beside those of the baseline."""
  baseline = str(_baseline.find(BASELINE.value, folder))
  for name in MODELS.value:
    new = _time_syncers(_LIVE_MODELS[name], folder / name)
    old = _time_syncers(_LIVE_MODELS[name], folder / f"{name}-old", baseline)
    head = [f"{name}: CPU s", "this checkout", "baseline"]
    yield [head, *([row, new[row], old[row]] for row in new)]
    for row, value in new.items():
      yield Target(f"{name}: {row}, relative", value / old[row], at_most=0.5)


def measure(folder: pathlib.Path) -> Iterator[Target | Table]:
  """CPU time and memory."""
  if BASELINE.value:
    yield from _compare(folder)
    return
  memory.keep()
  yield from measure_cpu()
  # Each case has a process of its own, which allocates as a syncer does.
  context, cases = multiprocessing.get_context("spawn"), range(len(_CASES))
  with concurrent.futures.ProcessPoolExecutor(
    len(_WIDTHS), context, memory.keep, max_tasks_per_child=1
  ) as pool:
    peaks = [pool.map(_peak, [width] * len(cases), cases) for width in _WIDTHS]
    yield from _memory_results(*map(list, peaks))


if __name__ == "__main__":
  command("syncer", measure)

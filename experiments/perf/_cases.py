"""The cases of the benchmark `speedups`: `python _cases.py CASE`.

Each runs in a process of its own, in an empty folder, and prints its figures as
JSON. It also runs with release 0.4.0, so it may use only that release's names.
"""

import importlib
import json
import math
import pathlib
import statistics
import sys
import time
import zlib
from collections.abc import Callable, Mapping

import jax
import numpy as np
from absl import flags

from ddiloco._launch import common, simulate  # type: ignore[attr-defined]
from ddiloco.algo import codecs, downlink
from ddiloco.config import CodecConfig, Config, from_dict
from ddiloco.engine._learner import updates
from ddiloco.live import memory
from experiments import study
from experiments.flagship import config as flagship
from experiments.perf import _rounds

Figures = dict[str, float]

_SHAPE = 6, 3840, 665  # an eighth of the flagship's most frequent fragment
_TURNS = 5
_STEPS = 72  # of each learner in a study's run
_SMALL = {
  "model.preset": "dense_tiny",
  "learners.count": 4,
  "inner.learning_rate": 0.016,
  "inner.warmup": 5000,
  "outer.learning_rate": 0.7,
  "outer.momentum": 0.5,
  "eval.every_rounds": 0,
  "eval.prompt": "",
}
_PAPER = {
  "outer.spectral": False,
  "codec.up": "bf16",
  "codec.down": "none",
  "codec.error_feedback": False,
  "stop.tokens": _STEPS * 32 * 64,
  "inner.decay": _STEPS * 32 * 64,
  "eval.sequences": 2 * _STEPS,
}


def _time_cpu_s(job: Callable[[], object]) -> float:
  begun_s = time.process_time()
  jax.block_until_ready(job())
  return time.process_time() - begun_s


def _time_in_turns(jobs: dict[str, Callable[[], object]]) -> Figures:
  """Median CPU ns for each value, after two turns in which the heap grows."""
  turns = [list(map(_time_cpu_s, jobs.values())) for _ in range(2 + _TURNS)]
  medians = map(statistics.median, zip(*turns[2:], strict=True))
  pairs = zip(jobs, medians, strict=True)
  return {name: 1e9 * cpu_s / math.prod(_SHAPE) for name, cpu_s in pairs}


def time_kernels() -> Figures:
  """Times a learner's two programs, a syncer's round and a memory copy."""
  memory.keep()
  codec = codecs.make_codec("int4", CodecConfig(), True)
  values = np.random.default_rng(0).random((3, *_SHAPE), np.float32) - 0.5
  residual, anchors, params = ((jax.numpy.array(x),) for x in values)
  where, words = (params[0].sharding,), codecs.rounding_words(0, 0, 0, 0, 0)
  encode = updates.encoder(codec, where, where, None, with_error=True)
  add = downlink.step_adder(codec, where)
  payload, after, *_ = encode(residual, anchors, params, words)
  checksum = zlib.crc32(
    codecs.to_bytes((payload, after, add(anchors, payload)))
  )
  config = from_dict(flagship.get_config().to_dict())
  config = config.with_keys("sync", num_fragments=1)
  config = config.with_keys("outer", momentum=0.79, spectral=True)
  arrays, update = _rounds.make_arrays(config, _SHAPE), codecs.to_bytes(payload)
  return {"checksum": checksum} | _time_in_turns(
    {
      "encode": lambda: encode(residual, anchors, params, words),
      "copy": values[0].copy,
      "add": lambda: add(anchors, payload),
      "round": lambda: _rounds.run_round(arrays, 1, 0, update),
    }
  )


def _prepare(config: Config) -> Config:
  config = config.with_keys("learners", threads=1)
  return common.prepare_simulation(config, pathlib.Path("cache"))


def _simulate(name: str, config: Config) -> float:
  """Returns the CPU seconds of a run."""
  workdir, begun_s = pathlib.Path(name).absolute(), time.process_time()
  workdir.mkdir()
  if code := simulate.simulate(workdir, config):
    raise RuntimeError(f"the run {name} ended with exit code {code}")
  return time.process_time() - begun_s


def _make_small_config(keys: Mapping[str, object]) -> Config:
  keys = {**_SMALL, "learners.threads": 1, **keys}
  overrides = (f"--config.{key}={value}" for key, value in keys.items())
  return study.config_of(["--config=quickstart", *overrides])


def time_sync() -> Figures:
  """Fits the CPU time of whole rounds, without the first and the last ones."""
  idle = importlib.import_module("_idle")  # as the config names it
  _simulate("sync", _prepare(from_dict(idle.get_config().to_dict())))
  marks = [x for x in idle.FIRST_SEEN_CPU_S.items() if 2 <= x[0] < idle.ROUNDS]
  rounds, cpu_s = np.transpose(marks)
  round_s = np.polyfit(rounds, cpu_s, 1)[0]
  return {"sync": 1e9 * round_s / (idle.LEARNERS * math.prod(idle.SHAPE))}


def time_study() -> Figures:
  """Times a run of the paper's method, after a short one that compiles."""
  short = _PAPER | {"stop.rounds": 2, "eval.sequences": 2}
  _simulate("first", _prepare(_make_small_config(short)))
  return {"study": _simulate("second", _make_small_config(_PAPER))}


def time_compiling() -> Figures:
  """Times tracing and compiling in two runs with different learning rates."""
  begun_s: list[float] = []  # of the stages under way, which may be nested
  spent_s: list[float] = []
  compiled: list[bool] = []

  def begin(event: str, value: float, **details: str | int) -> None:
    if "/compile/" in event:
      begun_s.append(time.process_time())

  def end(event: str, duration_secs: float, **details: str | int) -> None:
    if "/compile/" in event:
      elapsed_s = time.process_time() - begun_s.pop()
      spent_s.append(0 if begun_s else elapsed_s)
      compiled.append("backend_compile" in event)

  jax.monitoring.register_scalar_listener(begin)
  jax.monitoring.register_event_duration_secs_listener(end)
  short = {"stop.rounds": 2, "eval.sequences": 2, "learners.count": 2}
  _simulate("first", _prepare(_make_small_config(short)))
  cold_s = sum(spent_s)
  spent_s.clear()
  compiled.clear()
  rates = {"inner.learning_rate": 0.008, "outer.learning_rate": 0.5}
  _simulate("second", _make_small_config(short | rates))
  return {"cold": cold_s, "sweep": sum(spent_s), "recompiled": sum(compiled)}


if __name__ == "__main__":
  flags.FLAGS(sys.argv[:1])
  cases = time_kernels, time_sync, time_study, time_compiling
  by_name = {case.__name__.removeprefix("time_"): case for case in cases}
  print(json.dumps(by_name[sys.argv[1]]()))

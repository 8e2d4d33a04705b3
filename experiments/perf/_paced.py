"""The language model, with steps that end when an accelerator's would.

A step begins when it is dispatched or, if that is later, when the previous one
ends. Each process notes these two times.
"""

import pathlib
import time
from typing import Any

import jax
import numpy as np

from ddiloco.config import Config
from ddiloco.lm import program
from ddiloco.lm.data import Batch
from ddiloco.lm.train_step import State
from experiments.flagship.config import STEP_S


class _LateLoss:
  """A step's loss that is not ready before a given time."""

  def __init__(self, loss: jax.Array, ready_s: float):
    self._loss, self.ready_s = loss, ready_s

  def block_until_ready(self) -> _LateLoss:
    self._loss.block_until_ready()
    now_s = time.monotonic()
    self.ready_s = max(self.ready_s, now_s)  # The real step may take longer.
    time.sleep(self.ready_s - now_s)
    return self

  def __float__(self) -> float:
    return float(self._loss)


class _Paced:
  def __init__(self, model: program.LanguageModel, file: pathlib.Path):
    self._model, self._file = model, file
    self._loss: _LateLoss | None = None

  def __getattr__(self, name: str) -> Any:
    return getattr(self._model, name)

  def evaluate(self, params: Any) -> dict[str, float | str]:
    return self._model.evaluate(params)

  def step(
    self, state: State, batch: Batch, clock: int
  ) -> tuple[State, dict[str, Any]]:
    state, metrics = self._model.step(state, batch, clock)
    dispatched_s = time.monotonic()
    ended_s = self._loss.ready_s if self._loss else dispatched_s
    ready_s = max(dispatched_s, ended_s) + STEP_S
    self._loss = _LateLoss(metrics["loss"], ready_s)
    with self._file.open("a") as file:
      print(ended_s, dispatched_s, time.thread_time(), file=file)
    return state, {**metrics, "loss": self._loss}


def build(config: Config, learner: int | None, *, cache_dir: str) -> _Paced:
  """The program, which writes its times into the cache folder."""
  file = pathlib.Path(cache_dir, f"step_times.{jax.process_index()}.txt")
  model = program.build(config, learner, cache_dir=cache_dir)
  return _Paced(model, file)


def read_times(workdir: pathlib.Path) -> np.ndarray:
  """The noted times in seconds, [3, steps, processes].

  They are when the previous step ends, when this one was dispatched, and the
  CPU time of the dispatching thread until then.
  """
  files = sorted(workdir.rglob("step_times.*.txt"))
  return np.stack([np.loadtxt(file) for file in files]).T

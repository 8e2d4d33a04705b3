"""Runs the tests' independent reference through a whole run of `table_2`."""

import pathlib
import re
import runpy
import time
from collections.abc import Iterator

import jax

from ddiloco import _shipped
from ddiloco.config import Config
from ddiloco.engine import loading
from ddiloco.engine.version import code_version
from ddiloco.lm.data import Batch
from ddiloco.lm.program import LanguageModel
from ddiloco.lm.train_step import State

from .. import study
from ..studies import table_2
from ..studies._scaled import DATA_PARALLEL, SOUND

ENGINE, REFERENCE = "8 learners, engine", "8 learners, reference"
_SOURCE = _shipped.EXPERIMENTS.parent / "tests" / "reference.py"
_DELAY_STEPS = 1  # until the engine's learners see a commit, on a fast store


class _ScheduledProgram:
  """Gives a program the clock of its schedule, which the reference lacks."""

  def __init__(self, program: LanguageModel, step_tokens: int) -> None:
    self._program, self._step_tokens, self._steps = program, step_tokens, 0

  def __getattr__(self, name: str) -> object:
    return getattr(self._program, name)

  def step(self, state: State, batch: Batch, clock: int) -> object:
    clock = self._steps * self._step_tokens
    self._steps += 1
    return self._program.step(state, batch, clock)


def train(config: Config, cache_dir: str) -> dict[str, float]:
  """Returns the reference's held-out loss and tokens, for equal learners."""
  reference = runpy.run_path(str(_SOURCE))
  model = loading.load_model(config, None, cache_dir)
  layout, merge, count = model.layout, config.merge, config.learners.count
  recipe = reference["Recipe"](
    fragments=[
      [piece.tensor for piece in layout.pieces(p)]
      for p in range(layout.num_fragments)
    ],
    interval=config.sync.interval_steps,
    delay=_DELAY_STEPS,
    rules=[
      merge.embedding_rule
      if re.search(merge.embedding_pattern, tensor.path)
      else merge.rule
      for tensor in layout.tensors
    ],
    learning_rate=config.outer.learning_rate,
    momentum=config.outer.momentum,
  )
  assert sum(map(len, recipe.fragments)) == len(layout.tensors), "none is cut"
  (batch,) = config.learners.batch_size
  step_tokens = count * batch * config.data.sequence_length
  programs = [
    _ScheduledProgram(loading.load_program(config, m, cache_dir), step_tokens)
    for m in range(count)
  ]
  steps = round(config.stop.tokens / step_tokens)
  last = reference["train"](programs, recipe, steps).params[-1]
  structure = jax.tree.structure(model.program.params(model.state))
  tree = jax.tree.unflatten(structure, last)
  params = model.program.params(model.program.with_params(model.state, tree))
  loss = float(model.program.evaluate(params)["loss"])
  return {"loss": loss, "tokens": steps * step_tokens}


def measure(folder: pathlib.Path) -> Iterator[dict[str, object]]:
  """Yields the runs of one seed. The folder is `OUTPUT/runs/SEED`."""
  from ddiloco._launch import common  # type: ignore[attr-defined]

  if not _shipped.IS_CHECKOUT:
    raise ValueError(
      "this study runs tests/reference.py, which only a checkout has. Clone "
      "the repository, and run it there."
    )
  seed, output = int(folder.name), folder.parents[1]
  of = table_2.STUDY._replace(first_seed=seed)
  runs = {run.labels["run"]: run for run in study.runs(of, of.tokens, 1)}
  wanted = runs[DATA_PARALLEL], runs[SOUND]._replace(labels={"run": ENGINE})
  for kept in study.execute(output, wanted, 1, "reference"):
    keys = "labels", "code_version", "loss", "tokens", "cpu_s"
    yield {key: kept.get(key) for key in keys}
  flags = f"--config.seed={seed}", "--config.learners.threads=1"
  config = study.config_of([*runs[SOUND].arguments, *flags])
  config, begun_s = (
    common.prepare_simulation(config, output),
    time.process_time(),
  )
  yield {
    "labels": {"run": REFERENCE},
    "code_version": code_version(),
    **train(config, str(folder / "cache")),
    "cpu_s": round(time.process_time() - begun_s, 1),
  }

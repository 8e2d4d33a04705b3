"""Runs the plain file in lock step through a whole run of `table_2`."""

import itertools
import pathlib
import time
from collections.abc import Iterator

from ddiloco.config import Config
from ddiloco.engine import loading
from ddiloco.engine.version import code_version
from ddiloco.replay._plain import settings
from ddiloco.replay._plain.inner_step import ProgramStep

from .. import plain_diloco, study
from ..studies import table_2
from ..studies._scaled import DATA_PARALLEL, SOUND

ENGINE, REFERENCE = "8 learners, engine", "8 learners, reference"
_DELAY_STEPS = 1  # until the engine's learners see a commit, on a fast store


def train(config: Config, cache_dir: str) -> dict[str, float]:
  """Returns the reference's held-out loss and tokens, for equal learners."""
  model = loading.load_model(config, None, cache_dir)
  fragments = settings.list_fragments(config, model.layout)
  inner = [
    ProgramStep(loading.load_program(config, m, cache_dir))
    for m in range(config.learners.count)
  ]
  learners = [
    plain_diloco.Learner(x, x.first_state, fragments, int4=False) for x in inner
  ]
  values = settings.list_for_syncer(config)
  syncer = plain_diloco.Syncer(
    inner[0].first_params, plain_diloco.Settings(**values)
  )
  (size,) = config.learners.batch_size
  step_tokens = len(inner) * size * config.data.sequence_length

  def draw_batch(m: int, t: int) -> tuple[object, int]:
    return inner[m].make_batch((t - 1) * size, size, (t - 1) * step_tokens)

  timing = config.sync.interval_steps, _DELAY_STEPS, False
  run = plain_diloco.train(learners, syncer, draw_batch, *timing)
  *_, steps = itertools.islice(run, round(config.stop.tokens / step_tokens))
  loss = ProgramStep(model.program).evaluate(syncer.params)["loss"]
  return {"loss": float(loss), "tokens": steps * step_tokens}


def measure(folder: pathlib.Path) -> Iterator[dict[str, object]]:
  """Yields the runs of one seed. The folder is `OUTPUT/runs/SEED`."""
  from ddiloco._launch import common  # type: ignore[attr-defined]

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

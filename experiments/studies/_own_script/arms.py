"""The runs of the study. Each seed keeps its results, so the study resumes."""

import dataclasses
import json
import math
import os
import pathlib
import shutil
from collections.abc import Callable, Iterator
from typing import Any

from ddiloco.engine.version import code_version

SEEDS = range(115_000, 115_200)
# Scripts with like data come from the first seeds, and those with unlike data
# from the others. The first seeds' hardest such scripts served for tuning.
FIRST_SEEDS = SEEDS[:60]
HARD_SEEDS = 115_003, 115_006, 115_011, 115_040, 115_042, 115_049, 115_053
ONE, FEW, MANY = "1 learner", "2 or 3 learners", "4 or 8 learners"
UNLIKE, HARD, LORA = "unlike data", "seven hard scripts", "SmolLM2 with LoRA"
ALONE, PARALLEL, JOINED = "alone", "data-parallel", "joined"
OWN_DATA, ROUNDED = "alone on its own data", "alone, other rounding"
GROUPS = ONE, FEW, MANY, UNLIKE, HARD, LORA
ARMS = ALONE, PARALLEL, JOINED, OWN_DATA, ROUNDED
_ROUNDING = 1 + 2**-22  # changes the last bits of a float32 learning rate
Result = dict[str, Any]
# A script's group, the held-out loss of each arm, and what describes it.
Outcome = tuple[str, dict[str, float], Result]


def measure(folder: pathlib.Path) -> Iterator[Result]:
  """Yields the result of each arm. The folder's name is the seed."""
  if choose_group(int(folder.name)):
    yield from measure_once(folder / "drawn", _train_drawn)
  if int(folder.name) == SEEDS[-1]:
    yield from measure_once(folder / "lora", _train_lora)


def choose_group(seed: int) -> str:
  """Returns the group of a seed's script; empty if the study leaves it out."""
  from experiments.studies._own_script import scripts  # It imports JAX.

  script = scripts.draw(seed)
  if seed in HARD_SEEDS:
    return HARD
  if script.has_unlike_data:
    return "" if seed in FIRST_SEEDS else UNLIKE
  if seed in SEEDS and seed not in FIRST_SEEDS:
    return ""
  count = len(script.slowdowns)
  return ONE if count == 1 else FEW if count < 4 else MANY


def measure_once(
  folder: pathlib.Path, train: Callable[[pathlib.Path], Outcome]
) -> list[Result]:
  """Returns the results that the folder has, or else trains for them."""
  path, draft = folder / "results.json", folder / "draft.json"
  if not path.exists():
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    begun_s = sum(os.times()[:4])
    outcome = train(folder)
    cpu_s = round(sum(os.times()[:4]) - begun_s, 1)
    draft.write_text(json.dumps(list(_list_results(outcome, cpu_s))))
    draft.replace(path)
  return list(json.loads(path.read_text()))


def _list_results(outcome: Outcome, cpu_s: float) -> Iterator[Result]:
  """Yields each arm's result. The joined one has what all of them share."""
  group, losses, script = outcome
  for arm, loss in losses.items():
    figures: Result = {"loss": loss / losses[ALONE], "held_out": loss}
    if not math.isfinite(loss):
      figures = {"loss": None, "diverged": True}
    shared = {"cpu_s": cpu_s, "script": script} if arm == JOINED else {}
    head = {"labels": {"scripts": group, "arm": arm}, "cpu_s": 0.0}
    yield head | {"code_version": code_version()} | figures | shared


def _train_drawn(folder: pathlib.Path) -> Outcome:
  from experiments.studies._own_script import drawn, scripts  # They import JAX.

  seed = int(folder.parent.name)
  script = drawn.tune(scripts.draw(seed), seed)
  joined, steps = drawn.join(script, seed, {})
  losses = {ALONE: drawn.train(script, seed, map(drawn.mix, steps))}
  if script.last:
    losses[PARALLEL] = drawn.train(script, seed, steps)
  else:
    rate = script.rate_factor * _ROUNDING
    other = dataclasses.replace(script, rate_factor=rate)
    losses[ROUNDED] = drawn.train(other, seed, steps)
  if script.has_unlike_data:
    own = drawn.read_own_data(script, seed)
    losses[OWN_DATA] = drawn.train(script, seed, own)
  losses[JOINED] = joined
  return choose_group(seed), losses, dataclasses.asdict(script)


def _train_lora(folder: pathlib.Path) -> Outcome:
  from experiments.studies._own_script import lora

  joined, steps = lora.join(folder)
  alone, parallel = lora.train_references(folder, steps)
  losses = {ALONE: alone, PARALLEL: parallel, JOINED: joined}
  return LORA, losses, {"steps": steps}

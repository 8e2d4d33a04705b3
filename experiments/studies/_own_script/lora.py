"""Runs the shipped LoRA example on two learners, and its references."""

import contextlib
import json
import os
import pathlib
import re
import subprocess

from ddiloco import _shipped
from ddiloco.live.run.resolving import cores

_EXAMPLE = "experiments.own_loop.lora_trainer"
_REFERENCE = "experiments.studies._own_script.lora_reference"
_STEP_TOKENS = 2 * 2 * 128  # of both learners


def join(folder: pathlib.Path) -> tuple[float, int]:
  """Returns the held-out loss, and the mean of the learners' steps."""
  run = folder / "run"
  commands = {
    folder / f"learner-{m}.log": [
      _EXAMPLE,
      f"--learner={m}",
      f"--workdir={run}",
    ]
    for m in range(2)
  }
  first, second = _run_together(commands)
  if first != second:
    raise RuntimeError(f"the learners end with different models; see {folder}")
  summary = json.loads((run / "summary.json").read_text())
  return first, -(-summary["tokens_processed"] // _STEP_TOKENS)


def train_references(folder: pathlib.Path, steps: int) -> list[float]:
  """Returns the held-out losses of a trainer with one batch and with two."""
  shared = [_REFERENCE, f"--workdir={folder}", f"--steps={steps}"]
  return _run_together(
    {folder / f"reference-{n}.log": [*shared, f"--batches={n}"] for n in (1, 2)}
  )


def _run_together(commands: dict[pathlib.Path, list[str]]) -> list[float]:
  """Runs modules, each with its log; returns the losses that they print."""
  # PyTorch's threads spin while they wait, so they must not share cores.
  threads = max(cores() // len(commands), 1)
  env = {"OMP_NUM_THREADS": str(threads), **os.environ}
  with contextlib.ExitStack() as stack:
    for log, arguments in commands.items():
      file = stack.enter_context(log.open("w"))
      command = [*_shipped.python(), "-m", *arguments]
      process = subprocess.Popen(command, stdout=file, stderr=file, env=env)
      stack.enter_context(process)
  losses = []
  for log in commands:
    if not (
      found := re.search(r"(?m)^held-out loss:.* (\S+)$", log.read_text())
    ):
      raise RuntimeError(
        f"a trainer has failed; see {log}. It needs the packages that "
        "experiments/own_loop/lora_trainer.py names."
      )
    losses.append(float(found[1]))
  return losses

"""Measures how long the devices of a multi-host learner idle between steps.

  python -m experiments.perf.step_gap [--hosts=2] [--output=step_gap.json]

A learner dispatches the next step shortly before the running one is expected to
end. The gap lasts from the end of a step until the last process has dispatched
the next, and is zero if all have done so before. Until then the processes
exchange their messages, and dispatch the programs that apply a commit and
encode an update, which happens after every step.

The run is live, with the built-in decoder, stacked layers and one CPU device
for each process. The model is narrow, and its loss is held back as if an
accelerator computed one step after the other, for 0.84 s each. Each process
needs an idle core. The network between real hosts, an accelerator's launch
latency and its time for commits and updates are not included.
"""

import pathlib
import subprocess
import sys
from collections.abc import Iterator

import numpy as np
from absl import flags

from experiments.flagship.config import STEP_S
from experiments.perf import _paced
from experiments.perf.targets import Target, command

_HOSTS = flags.DEFINE_integer("hosts", 2, "Processes of the learner.", 1)
_ROUNDS, _MEASURED_STEPS = 48, 40


def _run(workdir: pathlib.Path, hosts: int) -> None:
  keys = {
    "program": "experiments.perf._paced:build",
    "merge.rule": "rda",
    "outer.learning_rate": 0.7,
    "sync.warmup_steps": 0,
    "model.scan_layers": True,
    "model.layers": 2,
    "model.width": 16 * hosts,
    "model.hidden": 32,
    "data.sequence_length": 8,
    "learners.count": 1,
    "learners.devices": (hosts,),
    "learners.processes": (hosts,),
    "learners.batch_size": (hosts,),
    "learners.mesh": (1, -1, 1),
    "sync.num_fragments": 4,
    "sync.interval_steps": 4,
    "sync.fragmentation": "balanced_sub_tensor",
    "eval.every_rounds": 0,
    "eval.prompt": "",
    "eval.sequences": 1,
    "live.restart_limit": 0,
    "stop.tokens": 0,
    "stop.rounds": _ROUNDS,
  }
  subprocess.run(
    [sys.executable, "-m", "ddiloco._launch.local", "--config=quickstart"]
    + [f"--workdir={workdir}"]
    + [f"--config.{key}={value}" for key, value in keys.items()],
    stdout=subprocess.DEVNULL,
    check=True,
  )


def measure(folder: pathlib.Path) -> Iterator[Target]:
  """The gaps between the steps."""
  _run(folder / "run", _HOSTS.value)
  times_ms = 1e3 * _paced.read_times(folder)[:, -_MEASURED_STEPS:]
  ended, dispatched, cpu = times_ms
  # Only the first process waits for losses, so it knows when steps end.
  spare = ended[:, 0] - dispatched.max(1)
  gaps = np.maximum(-spare, 0)
  yield Target("processes", dispatched.shape[1])
  yield Target("steps", len(gaps))
  yield Target("of these, dispatched in time", int(np.sum(spare >= 0)))
  yield Target("median time to spare, ms", float(np.median(spare)))
  yield Target("mean gap, ms", gaps.mean())
  yield Target("longest gap, ms", gaps.max())
  busy = np.diff(cpu[:, 0]).mean()
  yield Target("CPU time per step of the first process's main thread, ms", busy)
  percent = 100 * gaps.mean() / (1e3 * STEP_S)
  yield Target(f"mean gap, % of a step of {STEP_S} s", percent, at_most=1)


if __name__ == "__main__":
  command("step_gap", measure)

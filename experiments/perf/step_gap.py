"""Measures the time between two steps of a learner with several processes.

  python -m experiments.perf.step_gap [--hosts=2] [--output=step_gap.json]

A learner dispatches a step when the previous one's loss has arrived. The gap
lasts from the end of a step until the last process has dispatched the next. It
includes the messages between the processes, and dispatching the programs that
apply a commit and encode an update, which happens after every step.

The run is live, with the built-in decoder, stacked layers and one CPU device
for each process. The model is narrow, and its loss is held back for 0.25 s, as
if an accelerator were computing. Each process needs an idle core. On a CPU,
dispatching a small program can wait for its result, which lengthens the gap.
The network between real hosts and an accelerator's own launch latency are not
included.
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
    "recipe": "none",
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
    [sys.executable, "-m", "launch.local", "--config=quickstart"]
    + [f"--workdir={workdir}"]
    + [f"--config.{key}={value}" for key, value in keys.items()],
    stdout=subprocess.DEVNULL,
    check=True,
  )


def measure(folder: pathlib.Path) -> Iterator[Target]:
  """The gaps between a run's last steps."""
  _run(folder / "run", _HOSTS.value)
  times_ms = 1e3 * _paced.read_times(folder)[:, -_MEASURED_STEPS:]
  ended, called, dispatched, cpu = times_ms
  gaps = dispatched.max(1) - ended[:, 0]
  until_called = called.max(1) - ended[:, 0]
  yield Target("processes", called.shape[1])
  yield Target("mean gap, ms", gaps.mean())
  yield Target("of that, before the step is called, ms", until_called.mean())
  yield Target("median gap, ms", float(np.median(gaps)))
  yield Target("longest gap, ms", gaps.max())
  busy = np.diff(cpu[:, 0]).mean()
  yield Target("CPU time per step of the first process's main thread, ms", busy)
  percent = 100 * gaps.mean() / (1e3 * STEP_S)
  yield Target(f"mean gap, % of a step of {STEP_S} s", percent, at_most=1)


if __name__ == "__main__":
  command("step_gap", measure)

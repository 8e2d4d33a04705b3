"""Defects of a process's machine, and who reads the time of day."""

import pathlib
import re

import jax
import numpy as np

from ddiloco.checks.chaos import defects

ROOT = pathlib.Path(__file__).parents[3]
# Who may ask for the time of day, and what for. No learner or syncer decides
# anything by it.
WALL_CLOCK = {
  "ddiloco/cluster/gcloud/keeper.py": "dates its record; obeys deadlines",
  "ddiloco/cluster/gcloud/launcher.py": "shows the dates of events",
  "ddiloco/engine/telemetry.py": "dates TensorBoard's points",
  "ddiloco/live/children.py": "dates the journal's lines",
  "ddiloco/checks/doctor.py": "compares the clock with the store's",
  "ddiloco/live/evaluator.py": "dates evaluations",
  "ddiloco/live/roles.py": "dates an island's evaluations",
  "ddiloco/live/setup.py": "dates a life, in its tape's header",
  "ddiloco/lm/text/sandbox.py": "gives chat templates a fixed date",
  "ddiloco/loop/torch_replicas.py": "gives Gloo a timeout, and reads no clock",
  "ddiloco/planning/goodput.py": "reads the dates that a log states",
  "ddiloco/report/follow.py": "dates a page that follows a run",
  "ddiloco/report/summary.py": "shows a date",
  "launch/tpu_vm.py": "names a launch",
}


READS_IT = re.compile(
  r"\btime\.(time|time_ns|localtime|gmtime|strftime|ctime)\b"
  r"|\bfrom time import|\b(import|from) datetime\b"
)


def test_nobody_decides_by_the_time_of_day():
  found = {
    path.relative_to(ROOT).as_posix()
    for folder in ("ddiloco", "launch")
    for path in (ROOT / folder).rglob("*.py")
    if READS_IT.search(path.read_text())
  }
  assert found == WALL_CLOCK.keys()


def test_parameters_are_no_numbers_from_the_next_step_on(monkeypatch):
  from ddiloco.engine.learner import arrays as arrays_lib
  from ddiloco.engine.loading import load_model
  from ddiloco.protocol.learner_types import Step
  from tests.sim.small import make_config

  config = make_config()
  arrays = arrays_lib.LearnerArrays(
    config, (model := load_model(config, 0, "")), model.state
  )
  steps = [Step(n, 4 * n, 0, 0) for n in (1, 2, 3)]
  monkeypatch.setattr(
    arrays_lib.LearnerArrays, "step", arrays_lib.LearnerArrays.step
  )

  def loss(command):
    return float(jax.device_get(arrays.step(command).metrics["loss"]))

  assert np.isfinite(loss(steps[0]))
  defects.spoil(arrays_lib)
  assert not np.isfinite(loss(steps[1]))
  assert not arrays.is_finite(arrays.copy_state())
  kept = arrays_lib.LearnerArrays.step
  loss(steps[2])
  assert arrays_lib.LearnerArrays.step is kept, "it has struck once"

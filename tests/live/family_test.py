"""The algorithms that are no variant of the quickstart's, as real processes."""

import math

import pytest

from ddiloco.config import algorithms
from ddiloco.protocol.syncer_types import Merge
from tests.live import processes
from tests.live.live_run_test import Evidence
from tests.sim.runs import commands_of

pytestmark = [pytest.mark.live, pytest.mark.soak]

ROUNDS = 12  # of whole intervals


@pytest.mark.parametrize(
  "name, counted",
  [("data_parallel", {1}), ("streaming_diloco", {2}), ("async_local_sgd", {1})],
)
@pytest.mark.ci_cases("streaming_diloco-counted1")
def test_it_runs_live(name, counted, tmp_path):
  """Each commit counts as many answers as the algorithm merges."""
  workdir = tmp_path / "run"
  changes = algorithms.preset(name) | {"stop.rounds": ROUNDS}
  flags = [f"--config.{key}={value}" for key, value in changes.items()]
  with processes.commands_in(tmp_path) as commands:
    run = commands.start(
      "local", *processes.run_flags(workdir), *flags, workdir=workdir
    )
    assert run.finish() == 0, run.explain()
  evidence = Evidence(workdir)
  evidence.check(ROUNDS)
  assert math.isfinite(evidence.summary["eval"]["loss"])
  (syncer,) = evidence.lives["syncer"]
  assert {len(x.counted) for x in commands_of(syncer, Merge)} == counted

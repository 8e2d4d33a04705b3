"""What a round takes by the planner is what simulated learners lose by it."""

import pytest

from ddiloco.config import from_dict
from ddiloco.planning import chips, plan
from ddiloco.planning.assumptions import Assumptions
from experiments.quickstart import config as quickstart
from tests.configs import override
from tests.sim import runs

STEP_S = 1.0


def planned(delay_s):
  """What the planner says of rounds."""
  config = from_dict(quickstart.get_config().to_dict())
  # Links and merges take no time in this simulation, operations do.
  assumed = Assumptions(
    wan_gbps=1e6,
    syncer_cores=1e6,
    syncer_serial_share=0.0,
    latency_s=delay_s,
    syncer_latency_s=delay_s,
  )
  of = chips.parse_slice("v5e:1x1")
  islands = [plan.Island(of, 8, 1, STEP_S, 0, False)] * 3
  model = plan.model_of(config)
  return plan.Setting(config, model, islands, assumed).exchange


def simulated(delay_s, workdir):
  """The summary of a run without arrays."""
  groups = {
    "sim": {"step_s": STEP_S, "delay_s": delay_s, "merge_s": 0.0},
    "sync": {"overlap_steps": 8},  # more than any round takes
    "stop": {"rounds": 150, "tokens": 0},
  }
  config = override(quickstart.get_config().to_dict(), groups)
  runs.train(workdir, config, seed=0, arrays=False)
  return runs.summary(workdir)


@pytest.mark.parametrize("delay_s", [0.02, 0.1])
def test_everybody_is_merged_and_loses_what_the_planner_says(delay_s, tmp_path):
  summary = simulated(delay_s, tmp_path / "run")
  assert summary["participants_mean"] > 2.7
  lost = summary["tokens_lost"]["overwritten"] / summary["tokens_processed"]
  # A step more: answers leave, and commits are applied, between two steps.
  assert lost * 24 == pytest.approx(1 + planned(delay_s).round_s, abs=0.6)


def test_rounds_fall_behind_where_the_planner_says_it(tmp_path):
  """Its learners still count: no answer waits for the commits of others."""
  made = planned(delay_s := 0.2)
  assert made.serial_s > made.between_s == STEP_S
  summary = simulated(delay_s, tmp_path / "run")
  steps = [learner["steps"] for learner in summary["learners"].values()]
  assert summary["rounds"] < 0.95 * min(steps)
  assert summary["participants_mean"] > 2.7
  assert summary["tokens_merged"] > 0.65 * summary["tokens_processed"]

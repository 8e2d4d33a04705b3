"""What the guards keep from the other learners, in a simulated run."""

import numpy as np
import pytest

from ddiloco.checks.replay import history as history_lib
from ddiloco.config.types import Refusal
from ddiloco.protocol import keys
from ddiloco.protocol import learner as machine
from ddiloco.protocol.learner_types import AnswerFailed, CommitSeen, StepDone
from ddiloco.protocol.rules import Stop
from ddiloco.report import run as report_run
from ddiloco.report import tables
from tests.configs import STRICT_GUARD
from tests.sim import runs
from tests.sim.small import make_config


def train(tmp_path, **options):
  """A run of two learners to its end: the lives of learner 1, the summary."""
  groups = {"learners": {"slowdown": (1.0,)}, "stop": {"rounds": 80}}
  config = make_config(**groups, options=options)
  store = runs.train(tmp_path, config, seed=2)
  for key in store.list(keys.STATES):
    if key.endswith(".params"):
      assert np.isfinite(np.frombuffer(store.objects[key], "<f4")).all(), key
  lives = [x for x in history_lib.load(store).lives if x.learner == 1]
  return lives, runs.summary(tmp_path)


def test_parameters_that_are_no_numbers_end_a_life_and_nothing_else(tmp_path):
  """The next one goes on from the last checkpoint that was sound."""
  lives, summary = train(tmp_path, nan_at=100)  # its step 26
  first, second = lives
  failed = runs.events(first, AnswerFailed)
  assert [e.refusal for e in failed] == [Refusal.NON_FINITE] * 3
  (stop,) = runs.commands_of(first, Stop)
  assert stop.reason.startswith(f"{machine.DIVERGED}: the update of '")
  assert second.header.restored == (1, 20)
  losses = [e.loss for e in runs.events(second, StepDone)]
  assert len(losses) > 10 and max(losses) < 10
  assert summary["tokens_lost"]["refused:non_finite"] > 0


@pytest.mark.slow
def test_an_answer_far_too_large_is_refused_by_the_syncer(tmp_path):
  lives, summary = train(tmp_path, spike_at=30)
  (life,) = lives  # It drops the refused work, so the harm does not last.
  assert any(event.refused for event in runs.events(life, CommitSeen))
  assert summary["eval"]["loss"] < summary["eval"]["initial_loss"] / 2
  assert summary["tokens_lost"]["refused:outlier"] > 0


@pytest.mark.slow
def test_a_multiplied_update_is_scaled_down_and_replays(tmp_path):
  groups = {"learners": {"slowdown": (1.0,)}, "stop": {"rounds": 40}}
  config = make_config(**groups, sync=STRICT_GUARD)
  script = "at round 20 outlier learner 1 by 1000x"
  store = runs.train(tmp_path, config, seed=2, faults=script)
  record = runs.commits(store)[40].health.learners[1]
  assert (record.limited, record.refused) == (1, 0)
  runs.train(tmp_path / "sound", config, seed=2)
  sound = runs.summary(tmp_path / "sound")["eval"]["loss"]
  assert runs.summary(tmp_path)["eval"]["loss"] < 1.02 * sound
  result = runs.replay(store)
  assert (result["matched"], result["first_mismatch"]) == (40, None)


@pytest.mark.parametrize("quorum", [1, 2])
@pytest.mark.parametrize("sync, factor", [(STRICT_GUARD, 1000), ({}, 10**5)])
def test_an_update_that_is_scaled_to_nothing_is_not_merged_work(
  tmp_path, quorum, sync, factor
):
  config = make_config(stop={"rounds": 40}, sync={"quorum_min": quorum} | sync)
  script = f"at round 36 outlier learner 1 by {factor}x"
  store = runs.train(tmp_path, config, seed=2, faults=script, arrays=False)
  rounds = [
    t
    for t, commit in sorted(runs.commits(store).items())
    if any((x.weight or 1) < 1e-6 for x in commit.counted)
  ]
  assert rounds
  summary = runs.summary(tmp_path)
  lost = summary["ledger"]["learners"]["1"]["lost"]
  assert lost["refused:outlier"] > 0
  assert summary["learners"]["1"]["accepted"] <= 40 - len(rounds)
  (life,) = [x for x in history_lib.load(store).lives if x.learner == 1]
  assert [x.round for x in runs.events(life, CommitSeen) if x.refused] == rounds
  updates = tables.make_tables(report_run.load(store, tmp_path)).updates
  assert list(updates["round"][~updates["merged"]]) == rounds

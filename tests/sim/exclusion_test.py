"""Faulty learners in simulated runs with real arrays, and their exclusion."""

import dataclasses

import numpy as np
import pytest

from ddiloco.checks.replay import history
from ddiloco.config import ConfigError, from_dict
from ddiloco.live.run import steer
from ddiloco.protocol.guard import conduct
from ddiloco.protocol.learner import DISMISSED
from ddiloco.protocol.learner_types import StepDone
from ddiloco.protocol.rules import Stop
from ddiloco.protocol.syncer_types import AnswerSeen, Merge
from tests.configs import CONSTANT_H
from tests.engine.steering import worlds
from tests.sim import runs
from tests.sim.small import make_config

ROUNDS = 160


def train(workdir, faulty, faults="", **groups):
  config = make_config(
    learners={"slowdown": (1.0,)},
    stop={"rounds": ROUNDS},
    inner={"clock": "round"},
    options={"faulty": faulty},
    **groups,
  )
  config = dataclasses.replace(config, program="tests.sim.faulty:build")
  store = runs.train(workdir, config, seed=2, faults=faults)
  lives = [x for x in history.load(store).lives if x.learner == 1]
  record = conduct.find(runs.commits(store)[ROUNDS].health, 1)
  return store, lives, record, runs.summary(workdir)


def reasons(lives):
  return [x.reason for life in lives for x in runs.commands_of(life, Stop)]


@pytest.mark.slow
@pytest.mark.parametrize(
  "fault", ["kill syncer for 1s", "kill learner 0 for 10s"]
)
@pytest.mark.ci_cases("kill syncer for 1s")
def test_garbage_costs_only_its_own_work(tmp_path, fault):
  script = f"at round 30 {fault}"
  store, lives, record, summary = train(
    tmp_path, (30, 9999), script, recovery={"checkpoint_rounds_max": 0}
  )
  assert summary["eval"]["loss"] < summary["eval"]["initial_loss"] / 2
  syncers = [x for x in history.load(store).lives if x.learner is None]
  merges = [x for life in syncers for x in runs.commands_of(life, Merge)]
  own = [(x.round, y) for x in merges for y in x.counted if y.learner]
  last = max(t for t, item in own if (item.weight or 1) > 1e-9)
  assert 25 < last <= 33  # The steps before round 30 may still be merged.
  assert record.excluded == "syncer" and record.refused >= 12
  assert reasons(lives)[0].startswith(DISMISSED)
  (warning,) = (x for x in summary["warnings"] if "excluded, because" in x)
  assert "learner 1" in warning
  assert not any(
    "high latency" in x or "training loss of" in x for x in summary["warnings"]
  )
  assert not any(
    x.header.donor for x in history.load(store).lives if x.learner == 0
  )
  if "syncer" in fault:
    result = runs.replay(store)
    assert (result["matched"], result["first_mismatch"]) == (ROUNDS, None)


@pytest.mark.slow
def test_a_restart_without_its_checkpoint_cures_a_passing_fault(tmp_path):
  _, (first, second), record, _ = train(tmp_path, (30, 76))
  assert reasons([first])[0].startswith(DISMISSED)
  assert second.header.restored is None
  assert (record.dismissed_life, record.excluded, record.strikes) == (1, "", 0)


def test_updates_report_their_loss_and_compression_error(tmp_path):
  lives = history.load(runs.train(tmp_path, make_config(), seed=1)).lives
  seen = [x for life in lives for x in runs.events(life, AnswerSeen)]
  figures = [x.header.training for x in seen]
  losses = [x.loss for life in lives for x in runs.events(life, StepDone)]
  assert min(losses) <= min(x.loss for x in figures) < figures[0].loss
  assert max(x.loss for x in figures) <= max(losses) * (1 + 1e-5)
  # int4 has 15 levels, and rounds to within half of one.
  assert 0.03 < np.median([x.compression_error for x in figures]) < 0.2


def begin(script=""):
  sync = {"num_fragments": 4, "interval_steps": 4} | CONSTANT_H
  recovery = {"checkpoint_rounds_max": 0, "donors_max": 1}
  groups = {"sync": sync, "recovery": recovery, "stop": {"rounds": 200}}
  return worlds.begin(from_dict(groups), script)


def request(world, t, **learners):
  worlds.run_to(world, t)
  store = worlds.store_of(world)
  change = steer.Helm(store, worlds.NO_WORKDIR).request({}, **learners)
  for name in store.list("steer/"):
    world.exchange.put(name, store.objects[name])
  return change


def merged_in(world, t):
  worlds.run_to(world, t)
  return [item.learner for item in world.commits[t].counted]


@pytest.mark.slow
def test_steering_excludes_and_readmits_a_learner():
  world = begin("at round 60 kill learner 0 for 1s; at round 70 kill syncer")
  assert request(world, 20, exclude=(1,)).exclude == (1,)
  assert request(world, 20, exclude=(1,)) is None
  assert merged_in(world, 40) == merged_in(world, 110) == [0, 2]
  request(world, 110, readmit=(1,))
  assert merged_in(world, 160) == [0, 1, 2]
  store = worlds.finish(world)
  lives = {(x.learner, x.incarnation): x for x in history.load(store).lives}
  assert "excluded with ddiloco steer" in reasons([lives[1, 1]])[0]
  assert lives[0, 2].header.donor[0] == 2
  result = runs.replay(store, decisions_only=True)
  assert (result["matched"], result["first_mismatch"]) == (200, None)


def test_an_excluded_learner_ends_with_the_run():
  world = begin()
  request(world, 20, exclude=(1,))
  worlds.finish(world)
  assert world.stopped["learner-1"] == "completed"


@pytest.mark.parametrize(
  ("learners", "message"),
  [
    ({"exclude": (7,)}, "no learner 7. Its learners are 0, 1, 2"),
    ({"exclude": (1,), "readmit": (1,)}, "only one of them"),
    ({"exclude": (0, 1, 2)}, "only 0 would be left"),
  ],
)
def test_a_request_that_cannot_be_meant_is_refused(learners, message):
  world = begin()
  with pytest.raises(ConfigError, match=message):
    request(world, 5, **learners)
  assert not world.exchange.list("steer/")


def test_learners_are_named_by_their_ids():
  assert steer.parse_learners("exclude", ["3, 1", "1"]) == (1, 3)
  for word in "", "-1", "learner-1", "1.0", "1,":
    with pytest.raises(ConfigError, match="--exclude takes the IDs"):
      steer.parse_learners("exclude", [word])

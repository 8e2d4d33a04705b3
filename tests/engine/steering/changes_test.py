"""Changed settings hold from one commit on, for everybody, and replay."""

import json

import numpy as np
import pytest

from ddiloco.algo import codecs
from ddiloco.config import ConfigError, steerable
from ddiloco.engine import steering
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.ports import drive
from ddiloco.live.run import restore, steer, stored_run
from ddiloco.protocol import course, keys, messages
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import ChangeRequest, Contribution, Counted
from tests.configs import SGD_STEP, override
from tests.engine.steering import worlds
from tests.sim import runs
from tests.sim.small import make_config

RATE = "inner.learning_rate"


def built_in(**groups):
  """The small run with the default program, for worlds without arrays."""
  values = make_config(**groups).to_dict()
  return override(values | {"program": "ddiloco.lm.program:build"}, {})


@pytest.mark.slow
def test_every_learner_follows_from_the_named_commit():
  config = built_in(
    learners={"count": 3}, syncer={"shards": 2}, stop={"rounds": 120}
  )
  script = (
    "at round 40 kill learner 1 for 1s; at round 45 kill syncer for 0.5s; "
    "at round 70 start learner 2; at round 50 pause learner 0 for 3s"
  )
  world = worlds.begin(config, script)
  worlds.steer(world, 15, f"{RATE}=1e-3")
  worlds.steer(world, 52, f"{RATE}=2e-3", "inner.warmup=1e3")
  worlds.finish(world)
  first, second = worlds.changes(world)
  assert 15 < first.round < 30 and 52 < second.round < 70
  assert dict(second.before) == {RATE: 1e-3, "inner.warmup": 50_000}
  lives = worlds.learners(world)
  assert len(lives) == 4
  for step in (step for life in lives for step in worlds.steps(life)):
    expected = {RATE: 1e-3} if step.seen >= first.round else {}
    if step.seen >= second.round:
      expected = {RATE: 2e-3, "inner.warmup": 1000}
    assert dict(step.settings) == expected
  result = runs.replay(worlds.store_of(world), decisions_only=True)
  assert result["first_mismatch"] is None


def test_a_look_for_requests_is_one_read_however_many_there_were():
  world = worlds.begin(built_in(stop={"rounds": 100}))
  for i in range(1, 9):
    worlds.steer(world, 8 * i, f"{RATE}={i}")
  store, calls = worlds.finish(world), []
  assert len(worlds.changes(world)) == 8
  where = world.config, world.commits[0].genesis, world.commits[100]
  drive(steering.read(*where), lambda x: calls.append(x) or x.on(store))
  assert len(calls) == 1


def test_bad_requests_are_refused_and_block_nothing():
  world = worlds.begin(built_in())
  worlds.run_to(world, 5)

  def request(*settings, run_id=world.rules.run_id):
    return messages.encode(ChangeRequest(run_id, "steer", settings, ""))

  bad = [
    b"garbage",
    request((RATE, 1.0))[:-1],
    request((RATE, 1.0), run_id="another"),
    request((RATE, -1.0)),
    request((RATE, "high")),
    request(("program", "os:system")),
    request(("stop.rounds", 0)),
    request(("stop.tokens", 10**30)),
    request(("data.mixture", "a=1," * 10_000)),
    request(),
  ]
  for number, data in enumerate(bad, 1):
    world.exchange.put(keys.change_request(number), data)
  worlds.steer(world, 5, f"{RATE}=0.5")
  worlds.finish(world)
  (change,) = worlds.changes(world)
  assert (change.request, change.settings) == (11, ((RATE, 0.5),))
  assert world.committed == 60


@pytest.fixture(scope="module")
def finished():
  world = worlds.begin(built_in(stop={"rounds": 30}))
  worlds.steer(world, 5, f"{RATE}=0.5")
  return world.config, worlds.finish(world)


@pytest.mark.parametrize(
  "word, why",
  [
    ("inner.learning_rte=1", "Did you mean inner.learning_rate"),
    ("seed=1", "seed is fixed"),
    ("sync.quorum_min=2", "stopped and resumed"),
    ("stop.tokens=many", "not a whole number"),
    (f"{RATE}=nan", "finite"),
    ("outer.learning_rate=0", "must hold"),
    ("inner.decay=5", "Raise inner.decay"),
    ("inner.cooldown=5", "has no effect with"),
    ("stop.rounds=0", "never end"),
    (RATE, "KEY=VALUE"),
  ],
)
def test_the_command_refuses_what_cannot_work(finished, word, why):
  _, store = finished
  before = dict(store.objects)
  with pytest.raises(ConfigError, match=why):
    steer.Helm(store, worlds.NO_WORKDIR).request(steer.parse([word]))
  assert store.objects == before


def test_a_program_that_cannot_follow_is_not_steered(monkeypatch):
  monkeypatch.setenv("DDILOCO_ALLOW_IMPORT", make_config().program)
  world = worlds.begin(make_config())
  with pytest.raises(ConfigError, match="has no method steer.*resume it"):
    worlds.steer(world, 3, f"{RATE}=1")
  assert worlds.steer(world, 3, "outer.learning_rate=0.5").request == 1


def resumed(store, config):
  """The world of a run that is started again."""
  world = worlds.begin(config, restored=store)
  world.audit.commits |= runs.commits(store)
  assert world.run(lambda: world.ended, events_max=20_000)
  return world


def test_resuming_changes_what_the_config_changes_and_keeps_the_rest(finished):
  config, store = finished
  assert "after ddiloco steer stop.rounds=60" in stored_run.if_over(
    store, config
  )
  longer = built_in(stop={"rounds": 50}, outer={"learning_rate": 0.4})
  assert not stored_run.if_over(store, longer)
  world = resumed(store, longer)
  assert world.committed == 50
  _, change = worlds.changes(world)
  assert (change.source, change.round) == ("resume", 33)
  assert dict(change.settings) == {
    "outer.learning_rate": 0.4,
    "stop.rounds": 50,
  }
  for life in worlds.learners(world):
    assert {dict(x.settings)[RATE] for x in worlds.steps(life)} == {0.5}
  # And back to the value that the run began with.
  again = resumed(worlds.store_of(world), built_in(stop={"rounds": 70}))
  values = course.settings(worlds.changes(again))
  assert (again.committed, values["outer.learning_rate"]) == (70, 1.0)


def test_a_finished_run_goes_on_once_its_budget_is_steered(finished):
  config, store = finished
  store = type(store)(store.objects)
  helm = steer.Helm(store, worlds.NO_WORKDIR)
  change = helm.request({"stop.rounds": 45, RATE: 0.25})
  assert helm.is_over() and helm.follow(change, 60.0).round == 0
  assert not stored_run.if_over(store, config)
  world = resumed(store, config)
  assert world.committed == 45
  for life in worlds.learners(world):  # from the first step
    assert {dict(x.settings)[RATE] for x in worlds.steps(life)} == {0.25}


# --- The outer optimizer ------------------------------------------------------


def test_outer_steps_have_the_rate_of_their_round():
  """With a count of merges that comes and goes, and a reload in each round."""
  config = make_config(codec={"up": "f32", "error_feedback": False}, **SGD_STEP)
  compute = JaxCompute(config, "")
  first = compute.syncer_arrays(new=True)
  stored = first.pack(first.capture()[1])[:2]
  shapes = compute.model.layout.shapes(1)
  ones = codecs.to_bytes([np.ones(shape, np.float32) for shape in shapes])
  wsd = {"schedule": "wsd", "decay": 6, "cooldown": 4, "final_fraction": 0.0}
  rounds = [
    ({}, 0.7),
    ({"learning_rate": 0.2}, 0.2),
    (wsd, 0.7 * 3 / 4),
    (wsd, 0.7 * 2 / 4),
    (wsd | {"clock": "round", "decay": 14}, 0.7 * 1 / 4),
    ({}, 0.7),
  ]
  for merge, (values, rate) in enumerate(rounds):
    t, arrays = 1 + 3 * merge, compute.syncer_arrays(new=False)
    arrays.load(1, *stored)
    arrays.steer(tuple((f"outer.{k}", v) for k, v in values.items()))
    counted = Counted(0, 1, 1, (Contribution(1, 0, 1, 1),))
    arrays.inspect(AnswerId.of(t, counted), [1], ones)
    before, stored = stored, arrays.pack(arrays.merge(t, 1, 0, [counted]))[:2]
    old, new = (np.frombuffer(x[0], np.float32) for x in (before, stored))
    np.testing.assert_allclose(old - new, rate, atol=1e-5)


@pytest.mark.soak
def test_take_overs_of_a_large_sharded_run_follow_outer_changes_and_replay():
  config = make_config(
    syncer={"large": "on", "shards": 2},
    codec={"down": "int4", "down_full_every": 4},
    outer={"momentum": 0.5},
    snapshot={"every_rounds": 40},
  )
  world = worlds.begin(config, arrays=True)
  falling = "outer.schedule=linear", "outer.decay=30"
  for t, words in (8, ["outer.learning_rate=0.3"]), (28, falling):
    number = worlds.steer(world, t, *words).request
    world.run(lambda: len(worlds.changes(world)) == number, events_max=9_000)  # noqa: B023
    # The new syncers merge rounds from before and after the change again.
    worlds.run_to(world, worlds.changes(world)[-1].round + 1)
    for name in world.syncers:
      world.crash(name)
  store = worlds.finish(world)
  assert world.commits[60].epoch > 4
  # The replay holds every outer state, so it merges nothing again.
  result = runs.replay(store)
  assert (result["matched"], result["first_mismatch"]) == (60, None)

  target = type(store)()
  lower = config.with_keys("outer", learning_rate=0.1)
  restore.restore(store, restore.newest(store, lower), target, lower)
  values = steerable.values_of(config, ["outer.learning_rate"])
  started = json.loads(runs.commits(target)[0].genesis.config)
  assert started["outer"]["learning_rate"] == values["outer.learning_rate"]
  overview = steer.Helm(target, worlds.NO_WORKDIR).overview()
  assert "outer.schedule = 'linear'" in overview
  assert "Restored with outer.learning_rate = 0.1 (was 0.3)" in overview

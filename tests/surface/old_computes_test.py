"""The computes and arrays that each release shipped run on today's engine."""

import pytest

from ddiloco.protocol import faults
from ddiloco.protocol.learner_options import Resumed
from ddiloco.protocol.learner_types import ApplyFragments
from ddiloco.replay import history
from ddiloco.sim.faults import FaultRunner
from ddiloco.sim.world import World
from tests.sim import runs
from tests.sim.small import make_config
from tests.sim.snapshot_test import first_events, go_on
from tests.steering import worlds
from tests.surface import frozen

OVERWRITING = ("0.2.0", "0.3.0", "0.4.0", "0.5.0")
NULL = ("null_arrays", "null_compute")
each_release = pytest.mark.parametrize("release", frozen.list_releases(*NULL))
# After its pause, learner 0 is several versions behind.
FAULTS = (
  "at round 10 pause learner 0 for 2s; at round 35 kill learner 1 for 1s;"
  "at round 50 kill syncer for 3s"
)


def configure(**groups):
  return make_config(
    codec={"down": "int4", "down_full_every": 2},
    recovery={"prefer_peer_bytes_max": 0},
    snapshot={"every_rounds": 20},
    **groups,
  )


def begin(config, compute, script=FAULTS):
  world = World(config, compute, seed=3, logs=True)
  FaultRunner(world, faults.parse(script) if script else ()).start_everybody()
  return world


@pytest.mark.slow
@each_release
@pytest.mark.parametrize("large", ["off", "on"])
@pytest.mark.parametrize("checkpoint_every", [0, 5])
def test_learners_and_the_syncer_recover(release, large, checkpoint_every):
  config = configure(
    live={"checkpoint_every_steps": checkpoint_every}, syncer={"large": large}
  )
  compute = frozen.load(release, *NULL).NullCompute(config)
  past = history.load(worlds.finish(begin(config, compute)))
  assert (past.newest.round, past.newest.epoch) == (60, 2)
  _, second = (life.header for life in past.lives if life.learner == 1)
  assert second.restored if checkpoint_every else second.donor
  learners = [life for life in past.lives if life.learner is not None]
  applied = [x for y in learners for x in runs.commands_of(y, ApplyFragments)]
  # The arrays of releases before 0.6.0 know only how to overwrite their steps.
  keeps = any(x.keeps or x.kept_steps for x in applied)
  assert applied and keeps == (release not in OVERWRITING)


@pytest.mark.slow
@each_release
def test_a_snapshot_is_restored(release):
  config, make = configure(), frozen.load(release, *NULL).NullCompute
  store = worlds.finish(begin(config, make(config), ""))
  world, _ = go_on(store, 40, config, make(config))
  assert world.committed == 60
  assert [type(x) for x in first_events(world).values()] == [Resumed] * 2


@each_release
def test_arrays_that_cannot_be_steered_are_named(release, caplog):
  config = configure()
  world = begin(config, frozen.load(release, *NULL).NullCompute(config), "")
  worlds.steer(world, 10, "outer.learning_rate=0.123")
  worlds.finish(world)
  assert caplog.text.count("no method steer") == (release == "0.2.0")


@pytest.mark.soak
@pytest.mark.parametrize("large", ["off", "on"])
def test_the_jax_compute_of_0_2_0_gives_todays_parameters(large):
  # Today's compute repeats it only if that overwrites steps too.
  config = configure(syncer={"large": large}, sync={"keep_progress": False})
  module = frozen.load("0.2.0", "learner_arrays", "syncer_arrays", "compute")
  store = worlds.finish(begin(config, module.JaxCompute(config, "")))
  told = runs.replay(store)
  assert (told["matched"], told["first_mismatch"]) == (60, None)


@pytest.mark.soak
def test_the_jax_compute_of_0_2_0_trains_with_todays_defaults():
  config = configure()
  module = frozen.load("0.2.0", "learner_arrays", "syncer_arrays", "compute")
  store = worlds.finish(begin(config, module.JaxCompute(config, "")))
  told = runs.replay(store, decisions_only=True)
  assert (told["matched"], told["first_mismatch"]) == (60, None)

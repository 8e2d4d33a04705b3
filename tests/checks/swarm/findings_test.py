"""Faults that the swarm has found, each reduced to its cause."""

import random

import pytest

from ddiloco.checks.swarm import running
from ddiloco.checks.swarm.stand_ins import METRICS, SwarmCompute
from ddiloco.checks.swarm.steering import Operator
from ddiloco.config import from_dict
from ddiloco.protocol import keys
from ddiloco.protocol.guard import conduct
from ddiloco.protocol.learner import DISMISSED
from ddiloco.protocol.learner_types import Encode
from ddiloco.sim.world import World
from tests.checks.swarm.plans import leave_out
from tests.engine.steering import worlds


def test_a_learner_takes_no_step_after_its_final_update():
  """With any anchor allowed, it used to finish before its last downloads."""
  sync = {"num_fragments": 6, "interval_steps": 6, "anchor": "any"}
  config = from_dict(
    {"sync": sync, "stop": {"tokens": 30_000}, "sim": {"distance_s": (0.06,)}}
  )
  world = worlds.begin(config)
  worlds.finish(world)
  for life in worlds.learners(world):
    commands = [x for record in life.log for x in record.commands]
    finals = [x for x in commands if isinstance(x, Encode) and x.final]
    assert {x.life_steps for x in finals} == {life.actor.state.step}


def begin(count, metrics=METRICS, factor=1000.0, **groups):
  """A world whose updates have norms, and its compute."""
  sync = {"num_fragments": 4, "interval_steps": 4}
  values = {"learners": {"count": count}, "sync": sync, "stop": {"rounds": 100}}
  config = from_dict(values | groups)
  options = {"samples": 0, "metrics": metrics, "factor": factor}
  compute = SwarmCompute(config, random.Random(0), **options)
  world = World(config, compute, seed=0, logs=True)
  for name in (*world.syncers, *world.learners):
    world.start(name)
  return world, compute


def test_a_learner_without_peers_is_dismissed_and_drops_its_checkpoint():
  # A learner that never had a peer is not limited, so this one loses its peer.
  sync = {"num_fragments": 4, "interval_steps": 8}
  live = {"dead_after_s": 0.5, "heartbeat_s": 0.2, "checkpoint_every_steps": 2}
  world, compute = begin(2, sync=sync, live=live)
  worlds.run_to(world, 16)
  compute.corrupt_state(0)
  leave_a_suspect_alone(world)
  assert world.run(lambda: world.ended, events_max=2_000)
  lives = worlds.learners(world)
  first, second = (x for x in lives if x.name.startswith("learner-0/"))
  assert first.actor.state.stopping.startswith(DISMISSED)
  assert second.actor.state.next_sample > first.actor.state.next_sample


def test_a_syncer_that_returns_reads_only_the_newest_attempts():
  """It used to read all at once, however many had been sent meanwhile."""
  sync = {"num_fragments": 4, "interval_steps": 4}
  config = from_dict({"sync": sync, "stop": {"rounds": 12}})
  world = worlds.begin(config, "at round 4 kill syncer for 30s")
  piled, jobs = [0], [0]

  def count(process, event):
    if process.name == "syncer/2":
      piled.append(len(world.exchange.list(keys.ANSWERS)))
      jobs.append(process.open_jobs)

  world.on_event = count
  worlds.finish(world)
  assert max(piled) > 100 and max(jobs) < 40


def leave_a_suspect_alone(world):
  def is_suspect():
    health = conduct.read(world.commits[world.committed])
    return conduct.is_suspect(conduct.find(health, 0))

  assert world.run(is_suspect, events_max=2_000)
  world.crash("learner-1", None)


def test_a_restarted_learner_that_is_left_alone_follows_a_steered_rate():
  live = {"dead_after_s": 0.5, "heartbeat_s": 0.2}
  world, compute = begin(2, metrics=("loss",), live=live)
  worlds.run_to(world, 16)
  compute.corrupt_state(0)
  assert world.run(
    lambda: world.processes["learner-0"].name == "learner-0/2", events_max=2_000
  )
  world.crash("learner-1", None)
  Operator(world, random.Random(0)).request("raise_rate")
  assert world.run(lambda: world.ended, events_max=2_000), world.waits_for()


def test_a_suspect_that_is_left_alone_with_a_mild_fault_restarts():
  """The syncer held its updates for ever, and it took them for plausible."""
  live = {"dead_after_s": 0.5, "heartbeat_s": 0.2}
  world, compute = begin(2, factor=10.0, live=live)
  worlds.run_to(world, 16)
  compute.corrupt_state(0)
  leave_a_suspect_alone(world)
  assert world.run(lambda: world.ended, events_max=2_000), world.waits_for()
  assert world.processes["learner-0"].name == "learner-0/2"


@pytest.mark.slow
@pytest.mark.parametrize(
  "seed",
  [
    5000242,  # Two held updates reached their quorums at one event.
    1375,  # Throttled shards drifted apart, so every other round came too soon.
    5000874,  # A round waited for a life that was dismissed without a commit.
    5001236,  # The same, with a quorum of all learners.
    5001729,  # A held attempt that a later one replaced counted as an outlier.
    6003032,  # An update was refused although one of its size became valid.
    6004129,  # A lagging listing let a new syncer delete a merged update.
  ],
)
def test_seeds_that_found_faults_hold(seed, monkeypatch):
  leave_out(monkeypatch, "deferred")
  result = running.run_seed(seed)
  assert result.violation is None, running.describe(result)


@pytest.mark.slow
@pytest.mark.parametrize(
  "seed",
  [6910409, 6911297, 6912621],
  ids=["extended_too_late", "three_stale_reads", "borrowed_before_a_restore"],
)
def test_the_checks_accept_what_the_protocol_allows(seed):
  result = running.run_seed(seed)
  assert result.violation is None, running.describe(result)

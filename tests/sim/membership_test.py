"""Learners join, leave and come back, near or far; each is soon counted."""

import pytest

from ddiloco.config import from_dict
from ddiloco.protocol.learner_types import CommitSeen, Joined, StepDone
from ddiloco.sim.world import SYNCER
from tests.configs import CONSTANT_H
from tests.sim import worlds

ALL, INTERVAL = 8, 6


def make_world(rounds, count, interval, seed=3, **sim):
  sync = {"num_fragments": interval, "interval_steps": interval}
  groups = {
    "stop": {"rounds": rounds},
    "learners": {"count": count},
    "sync": sync | CONSTANT_H | {"quorum_min": 2 if count == ALL else 1},
    "codec": {"down": "none"},
    "sim": sim,
  }
  return worlds.make_world(from_dict(groups), seed)


def start(world, *learners):
  for i in learners:
    world.start(f"learner-{i}")


def reach(world, t):
  assert world.run(lambda: world.committed >= t, events_max=50_000)


def rounds_until_counted(life):
  """From a life's first step to the first commit that counts it."""
  seen = begun = None
  for event in (record.event for record in life.log):
    match event:
      case Joined():
        seen = event.seen
      case StepDone() if begun is None:
        begun = seen
      case CommitSeen():
        seen = event.round
        if event.counted_attempt:
          return seen - begun
  return None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.ci_cases("0")
def test_whoever_joins_is_counted_within_an_interval(seed):
  # New members are looked for twice a second.
  world = make_world(120, ALL, INTERVAL, seed, step_s=0.5)
  world.start(SYNCER)
  start(world, 0, 1)
  reach(world, 20)
  start(world, *range(2, ALL))  # four times as many as there were
  reach(world, 60)
  for i in (0, 3):  # one of the first too
    world.crash(f"learner-{i}", None)
  reach(world, 90)
  start(world, 0, 3)
  worlds.finish(world)
  lives = [life for life in world.lives if life.who != SYNCER]
  assert len(lives) == ALL + 2
  waits = [rounds_until_counted(life) for life in lives]
  assert all(wait is not None and wait <= INTERVAL for wait in waits), waits


@pytest.mark.slow
@pytest.mark.parametrize(
  "distances_s, uplinks_s, shares",
  [
    # A request takes more than a step; an answer takes less than one.
    ((0.1, 0.0), (0.0, 0.08), (0.85, 0.95)),
    # Of what a link carries, at 1.5 and 4.5 steps an answer, most.
    ((0.0,), (0.15,), (0.8 * 2 / 3,)),
    ((0.05, 0.0), (0.0, 0.45), (0.95, 0.7 * 2 / 9)),
  ],
)
@pytest.mark.ci_cases("distances_s2-uplinks_s2-shares2")
def test_distant_learners_are_counted(distances_s, uplinks_s, shares):
  """Far from the store or behind a slow uplink, beside a near one."""
  links = {"distance_s": (0.0, *distances_s), "uplink_s": (0.0, *uplinks_s)}
  distant = range(1, len(shares) + 1)
  world = make_world(400, len(shares) + 1, 24, seed=4, **links)
  world.start(SYNCER)
  start(world, 0)
  reach(world, 50)
  start(world, *distant)  # they join a run that goes on meanwhile
  reach(world, 400)
  late = [world.commits[t].counted for t in range(200, 401)]
  for i, share in zip(distant, shares, strict=True):
    heard = [i in [item.learner for item in counted] for counted in late]
    assert sum(heard) / len(heard) > share, i

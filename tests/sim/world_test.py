"""Whole runs in virtual time: their end, their sameness, two syncers."""

import pytest

from ddiloco.config import from_dict
from ddiloco.protocol import keys
from ddiloco.protocol.invariants import InvariantError
from tests.sim.worlds import begin, finish


def make_world(rounds=40, learners=3, slower=1.3, **groups):
  config = from_dict(
    {
      "stop": {"rounds": rounds},
      "learners": {"count": learners, "slowdown": (1.0, slower)},
      "sync": {"num_fragments": 3, "interval_steps": 3, "overlap_steps": 2},
      "live": {"store_deadline_s": 30.0},
    }
    | groups
  )
  return begin(config)[0]


def committed(world, t):
  return lambda: world.committed >= t


def test_a_run_without_its_quorum_stops_committing_but_not_training():
  world = make_world(sync={"quorum_min": 3})
  world.run(committed(world, 5), events_max=20_000)
  world.crash("learner-2", None)
  at = world.committed
  assert not world.run(committed(world, at + 6), events_max=2000)
  steps = world.processes["learner-0"].actor.state.step
  assert world.run(
    lambda: world.processes["learner-0"].actor.state.step > steps + 10,
    events_max=2000,
  )
  world.start("learner-2")
  finish(world)


@pytest.mark.slow
@pytest.mark.parametrize("slower, tau", [(4, 1), (2, 3)])
@pytest.mark.ci_cases("4-1")
def test_a_learner_n_times_slower_reaches_its_share(slower, tau):
  world = make_world(
    rounds=6 * 24,
    learners=2,
    slower=slower,
    sync={"num_fragments": 24, "interval_steps": 24, "overlap_steps": tau},
  )
  finish(world)
  reached = {
    part.fragment
    for commit in world.commits.values()
    for item in commit.counted
    if item.learner == 1
    for part in item.contributions
  }
  assert len(reached) >= 24 // slower


def test_the_world_notices_that_an_open_answer_is_deleted():
  world = make_world()
  world.run(committed(world, 10), events_max=20_000)
  name = keys.answer_header(world.committed + 1, 9, 1, 1)
  world.exchange.put(name, b"an answer")
  with pytest.raises(InvariantError, match=name):
    world.exchange.delete(name)


def test_the_world_notices_a_second_commit():
  world = make_world()
  world.run(committed(world, 4), events_max=20_000)
  t = world.committed
  data = world.exchange.peek(keys.commit(t))
  with pytest.raises(InvariantError, match="must be written only once"):
    world.exchange.put(keys.commit(t), data)


def test_only_what_is_needed_stays():
  """A long run keeps what retention keeps."""
  world = make_world(rounds=120, learners=2, codec={"down": "none"})
  finish(world)
  held = [
    name
    for name in world.exchange.list("")
    if len(world.exchange.peek(name)) > 8 and not name.startswith(keys.TAPES)
  ]
  assert len(held) <= 30
  # Watched are the next commit of each learner, and the next answers.
  assert len(world.exchange._waiting) <= 12


def test_nothing_piles_up_where_the_store_is_slower_than_every_interval():
  live = {"heartbeat_s": 0.5, "tape_flush_s": 0.2, "checkpoint_every_steps": 2}
  world = make_world(rounds=12, learners=2, live=live, sim={"delay_s": 2.0})
  finish(world)
  found = {process.name for process in world.processes.values()}
  assert found == {"syncer/1", "learner-0/1", "learner-1/1"}
  for process in world.processes.values():
    waiting = [len(queue) - 1 for queue in process._queues.values() if queue]
    assert sum(waiting) <= 3

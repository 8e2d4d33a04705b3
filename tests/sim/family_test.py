"""Every algorithm of the family, simulated; and the options of some."""

import itertools

import pytest

from ddiloco.config import algorithms, from_dict
from ddiloco.engine.snapshots import complete_rounds
from ddiloco.protocol.learner_options import Resized
from ddiloco.protocol.learner_types import Encode, Step, StepDone
from tests.sim import runs
from tests.sim.small import get_config
from tests.sim.worlds import play

ROUNDS = 24


def make_config(algorithm, **changes):
  config = get_config()
  config.stop.rounds = ROUNDS
  config.update_from_flattened_dict(algorithms.preset(algorithm))
  if algorithm == "elastic_data_parallel":
    config.elastic = {"slices": 4, "down_s": 2.0, "up_s": 1.0}
  config.update_from_flattened_dict(changes)
  return from_dict(config.to_dict())


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", algorithms.ALGORITHMS)
@pytest.mark.ci_cases("elastic_data_parallel", "diloco", "async_local_sgd")
def test_each_trains_and_comes_out_the_same_again(algorithm, tmp_path):
  """Its loss falls, its ledger balances, its tapes give the same bits.

  So do those that follow a snapshot.
  """
  config = make_config(algorithm, **{"snapshot.every_rounds": 9})
  store = runs.train(tmp_path, config, seed=5)
  first, *_, last = runs.lines(tmp_path)
  assert last["loss"] < 0.9 * first["loss"]
  for since in (None, complete_rounds(store.list("snapshot/"))[0]):
    result = runs.replay(store, since=since)
    assert result["first_mismatch"] is None
    assert result["matched"] == result["commits"] > 0


# --- Without arrays -----------------------------------------------------------


def log(world, learner):
  own = [life.log for life in world.lives if life.who == f"learner-{learner}"]
  return list(itertools.chain(*own))


def commands(world, learner, kind):
  given = [c for record in log(world, learner) for c in record.commands]
  return [c for c in given if isinstance(c, kind)]


def times_and_events(world, learner, kind):
  records = log(world, learner)
  return [(r.now_ns, r.event) for r in records if isinstance(r.event, kind)]


@pytest.mark.parametrize("dynamic", [False, True])
def test_dynamic_steps_let_slow_learners_answer_as_often(dynamic):
  """Three times slower: a third of H steps, or of the answers."""
  world, _ = play(
    make_config(
      "async_local_sgd",
      **{
        "learners.slowdown": (1.0, 3.0),
        "sync.interval_steps": 12,
        "sync.dynamic_steps": dynamic,
        "stop.rounds": 12 * 40,
      },
    )
  )
  fast, slow = (commands(world, m, Encode)[5:-2] for m in (0, 1))
  steps = {c.contributions[0].steps for c in slow}
  assert {c.contributions[0].steps for c in fast} == {12}
  if dynamic:
    assert steps <= {3, 4, 5}  # of speeds that jitter
    assert abs(len(slow) - len(fast)) <= 0.4 * len(fast)
  else:
    assert steps == {12}
    assert len(slow) <= 0.5 * len(fast)


def test_a_fixed_global_batch_is_shared_by_those_who_are_there():
  script = "at round 10 start learner 1; at round 30 stop learner 0"
  config = make_config(
    "decoupled_diloco",
    **{
      "learners.global_batch": 4,
      "faults": script,
      "stop.rounds": 40,
      "recovery.donors_max": 0,  # it need not wait for anybody
    },
  )
  world, runner = play(config, script)
  assert not runner.idle
  first, second = (commands(world, m, Step) for m in (0, 1))
  assert {c.samples for c in first if c.seen < 10} == {4}
  assert {c.samples for c in first if 10 <= c.seen < 30} == {2}
  assert {c.samples for c in second if c.seen < 30} == {2}
  assert {c.samples for c in second if c.seen >= 30} == {4}
  taken = [e.samples for _, e in times_and_events(world, 0, StepDone)]
  assert taken == [c.samples for c in first][: len(taken)]


def test_a_slice_less_makes_a_smaller_batch_and_costs_a_standstill():
  config = make_config("elastic_data_parallel", **{"stop.rounds": 200})
  world, runner = play(
    config, "at 5s shrink learner 0 for 8s; at 9s shrink learner 0 for 8s"
  )
  assert not runner.idle
  resized = times_and_events(world, 0, Resized)
  assert [e.samples for _, e in resized] == [3, 2, 3, 0]
  steps = times_and_events(world, 0, StepDone)
  begun = [now_ns for now_ns, _ in steps[5:]]  # the syncer has found it
  pauses = sorted((b - a for a, b in itertools.pairwise(begun)), reverse=True)
  assert all(1e9 < pause < 2.6e9 for pause in pauses[:4])
  assert pauses[4] < 0.3e9
  assert {e.samples for _, e in steps} == {2, 3, 4}


def test_without_any_slice_it_waits_for_one():
  config = make_config(
    "elastic_data_parallel", **{"elastic.slices": 1, "stop.rounds": 100}
  )
  world, runner = play(config, "at 3s shrink learner 0 for 30s")
  assert not runner.idle
  steps = [now_ns for now_ns, _ in times_and_events(world, 0, StepDone)]
  longest = max(b - a for a, b in itertools.pairwise(steps))
  assert 31e9 < longest < 31.5e9


def test_commits_tell_the_fastest_step():
  world, _ = play(make_config("decoupled_diloco"))
  told = [world.commits[t].step_ns for t in sorted(world.commits) if t > 5]
  assert all(0.08e9 < step_ns < 0.12e9 for step_ns in told)

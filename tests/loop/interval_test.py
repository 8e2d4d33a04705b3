"""`island.interval_steps` is the real H."""

import contextlib

import pytest

import ddiloco
from ddiloco.config import ConfigError
from ddiloco.loop.island import get_configured_interval
from ddiloco.protocol import timing
from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.messages import Throttle
from ddiloco.protocol.pace import Pace, Stretch
from tests.loop.own_loop import SETTINGS, params, train

WARMING = (Stretch(0, 0, 4, is_warmup=True),)
STEERED = (Stretch(0, 0, 24), Stretch(5, 5, 96))


@pytest.mark.parametrize(
  ("pace", "step_ns", "expected"),
  [
    (Pace(24), 103, 24),
    (Pace(24), 300, 8),
    (Pace(24, WARMING), 100, 4),
    (Pace(24, WARMING), 10_000, 1),
    (Pace(24, STEERED), 100, 96),
    (Pace(24, (), Throttle(250, "store")), 100, 60),
    (Pace(24, WARMING, Throttle(50, "store")), 200, 6),
  ],
)
def test_it_follows_the_pace_and_the_learners_speed(pace, step_ns, expected):
  times = {"step_ns": step_ns, "fastest_ns": 100}
  state = LearnerState(0, 1, 0, 0, 10, 0, 0, (), pace=pace, **times)
  assert timing.compute_own_interval(state, 24) == expected


@pytest.mark.live
@pytest.mark.slow
def test_two_new_loops_read_the_interval_of_the_warm_up(tmp_path):
  def join(learner):
    sync = {"num_fragments": 2, "interval_steps": 240, "warmup_steps": 50000}
    options = {"codec": SETTINGS["codec"], "sync": sync, "syncer": not learner}
    return ddiloco.join(tmp_path, params(1.0), learner=learner, **options)

  with contextlib.suppress(EOFError), join(0) as first, join(1) as second:
    trees = {first: first.params, second: second.params}
    # The warm-up begins once the syncer has measured both learners. That takes
    # three rounds or more, and H then stays at 40 until step 8,333.
    for _ in range(8000):
      trees = {x: train(x, tree, 1) for x, tree in trees.items()}
      if first.round > 8 and first.interval_steps < 60:
        break
    assert 1 <= first.interval_steps < 60
    assert get_configured_interval(first) == 240
    raise EOFError  # In an orderly end, each would wait for its idle peer.


def test_a_quorum_of_several_scripts_names_the_argument(tmp_path):
  with pytest.raises(ConfigError, match='learners={"count": 2}'):
    ddiloco.join(tmp_path, params(1.0), sync={"quorum_min": 2})

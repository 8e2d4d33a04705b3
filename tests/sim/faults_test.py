"""Faults in a world: each is performed, has its effect, and proves it."""

import itertools
import pathlib
import re

import pytest

from ddiloco.config import from_dict
from ddiloco.config.faults import KINDS
from ddiloco.config.types import Refusal
from ddiloco.protocol.syncer_types import Committed
from tests.configs import CONSTANT_H, STRICT_GUARD
from tests.sim import worlds


def play(script, **groups):
  """Runs a script to the end of the run."""
  values = {
    "stop": {"rounds": 60},
    "sync": {"num_fragments": 4, "interval_steps": 4, "quorum_min": 1},
    "live": {"store_deadline_s": 1.0, "heartbeat_s": 0.5},
  }
  return worlds.play(from_dict(values | groups), script, seed=1)


def test_a_bad_answer_is_refused_by_its_cause():
  # All are needed, so no round closes before the bad answer is there.
  sync = {"num_fragments": 4, "interval_steps": 4, "quorum_min": 3}
  sync |= STRICT_GUARD | CONSTANT_H
  world, _ = play(
    "at 2s nan learner 1; at 3s layout learner 1;"
    "at 4s outlier learner 1 by 900x; at 5s outdated learner 1",
    sync=sync,
  )
  refused = [item for t in world.commits for item in world.commits[t].refused]
  assert {item.learner for item in refused} == {1}
  assert list(dict.fromkeys(item.reason for item in refused)) == [
    Refusal.NON_FINITE,
    Refusal.LAYOUT,
    Refusal.STALE_ANCHOR,
  ]
  limited = [y for x in world.commits.values() for y in x.counted if y.scale]
  assert {item.learner for item in limited} == {1}
  # Without arrays, one step has the norm of four. So the first round sets the
  # usual size of an interval to four times that, and the limit to twelve times.
  assert max(item.scale for item in limited) == pytest.approx(12 / 900, 1e-3)


def test_faults_that_hit_nobody_wait():
  _, runner = play(
    "at 2s kill learner 1 for 1s; at round 18 pause learner 1 for 3s"
  )
  assert runner.idle == []


def test_the_documentation_has_every_kind():
  path = pathlib.Path(__file__).parents[2] / "docs/reference/faults.md"
  rows = re.findall(
    r"^\| `(\w+)` \| (.*?) \| (.*?) \| (.*?) \| .*? \| (.*?) \|$",
    path.read_text().replace("| |", "|  |").replace("| |", "|  |"),
    re.M,
  )
  told = {
    what: (tuple(who.split(", ")), by.strip(), span.strip(), live.strip())
    for what, who, by, span, live in rows
    if what in KINDS
  }
  words = {"refused": "", "optional": "may", "required": "must"}
  assert told == {
    what: (
      kind.actors,
      "must" if kind.has_factor else "",
      words[kind.span],
      "yes" if kind.live else "",
    )
    for what, kind in KINDS.items()
  }


def test_a_syncer_waits_with_what_it_has_merged_for_an_outage_to_end():
  """Three times the store's deadline; it has begun to store round 21."""
  world, runner = play("at round 20 outage exchange for 3s")
  assert runner.outcomes[0].evidence["at_round"] < max(world.commits)
  (life,) = [life for life in world.lives if life.who == "syncer"]
  assert (life.name, life.failure) == ("syncer/1", None)
  events = [r for r in life.log if isinstance(r.event, Committed)]
  times = [record.now_ns for record in events]
  assert max(b - a for a, b in itertools.pairwise(times)) > 3e9
  assert {commit.epoch for commit in world.commits.values()} == {1}


def syncers_far_away(script, rounds, seed=1):
  """The log of each syncer's life, where the store is 20 ms from everybody."""
  stop = {"rounds": rounds, "merge_all": False}
  sync = {"keep_progress": False}  # Every step is then a round.
  values = {"stop": stop, "sim": {"delay_s": 0.02}, "sync": sync}
  world, _ = worlds.play(from_dict(values), script, seed=seed)
  return [life.log for life in world.lives if life.who == "syncer"]


def test_a_commit_that_outlasts_all_heartbeats_does_not_set_the_pace():
  """With this seed, it ends before the syncer has heard from any learner."""
  (log,) = syncers_far_away("at round 30 outage exchange for 10s", 40, seed=3)
  commands = [x for r in log for x in r.commands if hasattr(x, "commit")]
  throttles = [x.commit.throttle for x in commands if x.commit.throttle]
  assert max(x.step_ns for x in throttles) < 0.2e9  # two steps


# With about one seed in eight, the first learner that is back skips a round,
# which then waits a second for its update. These seeds do not cover that.
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4, 10))
@pytest.mark.ci_cases("4")
def test_rounds_have_their_pace_again_soon_after_an_outage(seed):
  """If it counted as the usual wait, it would slow learners and the syncer."""
  (log,) = syncers_far_away("at round 30 outage exchange for 10s", 100, seed)
  times_s = [r.now_ns / 1e9 for r in log if isinstance(r.event, Committed)]
  assert times_s[35] - times_s[28] > 10
  # At this distance, an undisturbed run is throttled a little too.
  (log,) = syncers_far_away("", 100, seed)
  calm_s = [r.now_ns / 1e9 for r in log if isinstance(r.event, Committed)]
  assert calm_s[95] - calm_s[35] < 1.2 * 60 * 0.1
  assert times_s[95] - times_s[35] < 1.2 * (calm_s[95] - calm_s[35])


@pytest.mark.slow
def test_a_syncer_that_takes_over_reads_all_fragments_side_by_side():
  """One after the other, 24 of them took 7 s more."""
  old, new = syncers_far_away("at round 150 kill syncer for 1s", 160)
  assert 1e9 < new[0].now_ns - old[-1].now_ns < 4e9

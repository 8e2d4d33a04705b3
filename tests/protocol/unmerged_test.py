"""The merged parameters hold each step exactly once; see `counting`."""

import numpy as np
import pytest

from ddiloco.config.types import Refusal
from ddiloco.engine.learner.receiving import NextVersions
from ddiloco.protocol import backlog, keys, rounds
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Joined, Step
from tests.configs import STRICT_GUARD
from tests.engine.steering import worlds
from tests.protocol import counting
from tests.protocol.counting import (
  ACTIVE,
  NEAR,
  SLOW,
  assert_once,
  make_config,
  play,
  read_counts,
)
from tests.sim import runs, snapshot_test
from tests.sim.small import MemoryStore

slow = pytest.mark.slow
STORES = pytest.mark.parametrize(
  "store", [pytest.param(NEAR, id="near"), pytest.param(SLOW, id="slow")]
)
CODECS = {
  "f32": {"up": "f32"},
  "int4": {"up": "int4"},
  "topk": {"up": "topk", "topk_fraction": 0.125},
  "own": {"up": f"{counting.MODULE}:Halving"},
}
OUTAGE = "at round 16 outage exchange for 4s"


def list_commands(world, kind, who=""):
  lives = (life for life in world.lives if life.who.startswith(who))
  given = (x for life in lives for record in life.log for x in record.commands)
  return [x for x in given if isinstance(x, kind)]


def is_grouped(world):
  return any(len(rounds.list_merged(x)) > 1 for x in list_merges(world))


def list_merges(world):
  return [x for x in world.commits.values() if x.counted]


def list_refusals(world):
  return {x.reason for c in world.commits.values() for x in c.refused}


def count_epochs(world):
  return len({commit.epoch for commit in list_merges(world)})


@STORES
def test_healthy_learners(store):
  world = play(make_config(sim=store))
  assert is_grouped(world) == (store is SLOW)
  assert any(x.kept_steps for x in list_commands(world, ApplyFragments))
  assert_once(read_counts(world))


@slow
@pytest.mark.parametrize("codec", ["int4", "topk", "own"])
def test_what_a_codec_leaves_out_arrives_later(codec):
  config = make_config(codec=CODECS[codec])
  world = play(config, OUTAGE, intervals=14 if codec == "topk" else 4)
  assert is_grouped(world)
  assert_once(read_counts(world))


@slow
@STORES
@pytest.mark.parametrize(
  "script", [OUTAGE, "at round 16 pause syncer for 4s"], ids=["store", "syncer"]
)
@pytest.mark.ci_cases("store-near", "syncer-slow")
def test_repeated_attempts(store, script):
  world = play(make_config(sim=store), script)
  if script != OUTAGE:  # No update is repeated while its write is under way.
    assert max(x.attempt for x in list_commands(world, Encode)) > 1
  assert max(x.kept_steps for x in list_commands(world, ApplyFragments)) > 30
  assert_once(read_counts(world))


@slow
@STORES
@pytest.mark.parametrize("quorum", [1, 2])
@pytest.mark.ci_cases("1-slow", "2-near")
def test_refused_updates(store, quorum):
  """With a quorum of two, the round waits for the next attempt."""
  script = "at round 12 layout learner 0; at round 20 outdated learner 1"
  world = play(make_config(sim=store, sync={"quorum_min": quorum}), script)
  assert len(list_refusals(world)) == 2
  if quorum == 2:
    assert any(x.attempt > 1 for c in list_merges(world) for x in c.counted)
  assert_once(read_counts(world))


@slow
@STORES
@pytest.mark.parametrize("fault", ["kill syncer for 1s", "rival syncer for 6s"])
@pytest.mark.ci_cases("kill syncer for 1s-near", "rival syncer for 6s-slow")
def test_a_take_over(store, fault):
  world = play(make_config(sim=store), f"at round 10 {fault}")
  first = next(x for x in list_merges(world) if x.epoch > 1)
  assert max(x.steps for x in first.progress) < ACTIVE
  assert_once(read_counts(world))


@slow
def test_a_take_over_that_merges_the_rounds_of_a_large_model_again():
  codec = {"down": "f32", "down_full_every": 4}
  config = make_config(syncer={"large": "on"}, codec=codec)
  world = play(config, "at round 22 kill syncer for 1s")
  assert count_epochs(world) == 2
  last = max(x.round for x in list_merges(world) if x.epoch == 1)
  assert len(rounds.list_merged(world.commits[last])) > 1
  assert any(ref.step.deferred for ref in world.commits[last].fragments)
  assert_once(read_counts(world))


@slow
@STORES
@pytest.mark.parametrize("limit", ["tokens", "rounds"])
@pytest.mark.ci_cases("tokens-slow", "rounds-near")
def test_the_closing_rounds_bring_the_last_step(store, limit):
  stop = {"rounds": 0, "tokens": 150} if limit == "tokens" else {"rounds": 37}
  options = {"active": counting.SHAPE[1]}
  world, _ = counting.begin(make_config(sim=store, stop=stop, options=options))
  worlds.finish(world)
  steps = [state.step for state in counting.get_states(world)]
  assert 24 < min(steps) <= max(steps) < options["active"]
  assert is_grouped(world) == (store is SLOW)
  assert_once(read_counts(world), steps)


# --- Snapshots, peers and replays ---------------------------------------------


@slow
@pytest.mark.parametrize(
  "codec, before, shards",
  [("f32", 1, 1), ("int4", 1, 1), ("own", 1, 1), ("f32", 1, 2), ("f32", 2, 1)],
)
@pytest.mark.ci_cases("int4-1-1", "f32-1-2")
def test_a_restore_between_a_commit_and_its_version(
  monkeypatch, codec, before, shards
):
  """The number of shards changes from `before` to `shards`."""
  # A prefetched version would be applied before the snapshot is taken.
  monkeypatch.setattr(NextVersions, "get_found", lambda self: {})
  groups = {"codec": CODECS[codec], "snapshot": {"every_rounds": 13}}
  first, _ = counting.begin(make_config(syncer={"shards": before}, **groups))
  manifest = keys.manifest(keys.snapshot(13))
  assert first.run(lambda: first.exchange.peek(manifest), events_max=10_000)
  source, target = worlds.store_of(first), MemoryStore()
  learners = snapshot_test.manifest(source, 13).learners
  assert len(learners) == 2 and all(x.state.step < ACTIVE for x in learners)
  held = [x.attempt for header in learners for x in header.attempts]
  assert backlog.MERGED in held and max(held) > backlog.MERGED
  assert is_grouped(first) == (before == 1)

  config = make_config(syncer={"shards": shards}, **groups)
  snapshot_test.restored_into(target, source, 13, config)
  world, _ = counting.begin(config, restored=target)
  counting.drain(world, 4)
  assert_once(read_counts(world))


@slow
def test_a_peers_unmerged_steps_are_not_sent_again():
  config = make_config(learners={"count": 3}, recovery={"params": "peer"})
  world = play(config, "at round 12 start learner 2")
  (life,) = [x for x in world.lives if x.who == "learner-2"]
  joined = life.log[0].event
  assert isinstance(joined, Joined) and joined.borrowed
  counts = read_counts(world)
  assert_once(counts[:, :2])
  assert set(counts[:, 2].flat) == {0, 1} and counts[:, 2, 40:ACTIVE].all()


@slow
def test_a_grouped_and_throttled_run_replays_bit_for_bit():
  config = make_config(
    codec={"up": "int4", "down": "int4"},
    outer={"momentum": 0.5},
    snapshot={"every_rounds": 21},
    stop={"rounds": 50},
  )
  script = "at round 12 kill syncer for 1s; at round 28 kill learner 1 for 1s"
  world, runner = counting.begin(config, script)
  store = worlds.finish(world)
  assert not runner.idle and is_grouped(world)
  assert any(commit.throttle for commit in world.commits.values())
  for since in (None, 21):
    result = runs.replay(store, since=since)
    later = [t for t in world.commits if t > (since or 0)]
    assert result["first_mismatch"] is None
    assert result["matched"] == result["commits"] == len(later)


# --- Steps that are dropped ---------------------------------------------------


def assert_dropped(counts, learner):
  """Asserts that only this learner has lost steps, and none is there twice."""
  assert set(counts.flat) == {0, 1}
  is_whole = counts[:, :2, :ACTIVE].all(axis=(0, 2))
  assert is_whole.tolist() == [m != learner for m in range(2)]
  assert counts[:, :2, ACTIVE - 1].all()


@slow
def test_an_outlier_drops_its_steps():
  groups = {"sync": STRICT_GUARD, "options": {"harm": 32}}
  world = play(make_config(**groups))
  assert list_refusals(world) == {Refusal.OUTLIER}
  counts = read_counts(world)
  assert_dropped(counts, learner=1)
  assert not counts[:, 1, 52].any() and counts[:, 1, :24].all()


@STORES
def test_a_step_that_probes_the_merged_model_counts_once(store):
  groups = {"sync": STRICT_GUARD, "options": {"new_data": 40}}
  world = play(make_config(**groups, sim=store))
  assert sum(x.from_merged for x in list_commands(world, Step)) == 4
  assert not list_refusals(world)
  assert_once(read_counts(world))


@slow
def test_an_update_that_has_lost_its_weight_is_not_sent_again():
  config = make_config(sync=STRICT_GUARD)
  world = play(config, "at round 24 outlier learner 1 by 1000x")
  (commit,) = [x for x in list_merges(world) if any(y.scale for y in x.counted)]
  counts = read_counts(world)
  assert_dropped(counts, learner=1)
  lacking = np.flatnonzero(~counts[:, 1, :ACTIVE].all(axis=1))
  assert lacking.tolist() == rounds.list_merged(commit)


@slow
@pytest.mark.parametrize("seconds, drops", [(0.7, False), (4, True)])
def test_steps_are_dropped_after_two_missed_versions(seconds, drops):
  script = f"at round 16 partition learner 1 for {seconds}s"
  world = play(make_config(sim=NEAR), script)
  applied = list_commands(world, ApplyFragments, "learner-1")
  assert all(x.keeps for x in applied) != drops
  if drops:
    assert_dropped(read_counts(world), learner=1)
  else:
    assert_once(read_counts(world))


@slow
def test_overwriting_loses_steps():
  world = play(make_config(sync={"keep_progress": False}), intervals=2)
  counts = read_counts(world)[:, :2, :ACTIVE]
  assert not is_grouped(world)
  assert set(counts.flat) == {0, 1} and 0.5 < counts.mean() < 0.95


@slow
@pytest.mark.parametrize("codec", ["f32", "int4"])
def test_overwriting_keeps_the_steps_of_an_outage(codec):
  """The error feedback must not repeat what stays in the parameters."""
  sync = {"keep_progress": False}
  config = make_config(sim=NEAR, sync=sync, codec=CODECS[codec])
  world = play(config, "at round 16 pause syncer for 4s", intervals=4)
  kept = [x for x in list_commands(world, ApplyFragments) if x.keeps]
  assert kept and min(x.kept_steps for x in kept) > 20
  counts = read_counts(world)[:, :2, :ACTIVE]
  assert set(counts.flat) == {0, 1}
  assert counts[:, :, 25:45].all()

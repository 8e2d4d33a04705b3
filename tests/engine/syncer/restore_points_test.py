"""Restore points: their ages, their cost, and restores from them."""

import json

import jax
import numpy as np
import pytest
from msgspec.structs import replace

from ddiloco.config import SnapshotConfig
from ddiloco.engine import snapshots
from ddiloco.engine._syncer import background
from ddiloco.engine.ports import Pause, run_calls
from ddiloco.live import restore
from ddiloco.protocol import keys, wire
from ddiloco.protocol._restore_points import ages
from ddiloco.protocol.messages import Commit, Genesis
from ddiloco.types import SECOND_NS
from tests.engine.syncer import losses
from tests.engine.syncer.losses import Run, config_of
from tests.sim.small import MemoryStore

HOUR_NS = 3600 * SECOND_NS
EVERY_SECOND = {"restore_hours": (1 / 3600, 3 / 3600)}  # 10 and 30 rounds


def test_a_month_of_training_always_has_a_point_of_each_age():
  wanted, points, most = ages.of_config(SnapshotConfig()), {}, 0
  assert wanted == (HOUR_NS, 6 * HOUR_NS, 24 * HOUR_NS)
  for t in range(0, 3_000_000, 71):  # a look every minute
    commit = Commit("run", t, 1, "", (), step_ns=840_000_000)
    now_ns = ages.compute_trained_ns(points, 0, commit)
    if ages.is_due(points, now_ns, wanted):
      points[t] = now_ns
      most = max(most, len(points))
      points = {u: points[u] for u in ages.choose_kept(points, wanted)}
      assert t in points
    for age in wanted if now_ns > 26 * HOUR_NS else ():
      assert any(0.97 <= (now_ns - x) / age <= 2 for x in points.values())
  cost = ages.estimate_cost(SnapshotConfig(), 141 * 10**9, 3_000_000 * 0.84)
  assert (cost.taken, cost.held) == (700, most)
  assert cost.held_bytes == 7 * 141 * 10**9


def test_short_runs_and_those_of_earlier_releases_take_none():
  default, off = SnapshotConfig(), SnapshotConfig(restore_hours=(0.0,))
  assert ages.estimate_cost(default, 1, 3599.0) is None
  assert ages.estimate_cost(off, 1, 1e6) is None
  earlier = Genesis(json.dumps({"snapshot": {"keep": 2}}), "", "", "")
  assert ages.of_run(default, earlier) == ()
  assert ages.of_run(SnapshotConfig(restore_hours=(1.0,)), earlier) == (
    HOUR_NS,
  )


def points_of(run):
  manifests = run_calls(snapshots.read_restore_points(), run.exchange)
  return {x.commit.round: x for x in manifests}


def assert_holds_merged_versions(run, manifest):
  for p, ref in enumerate(manifest.commit.fragments):
    read = snapshots.read_fragment(manifest.prefix, p, ref)
    params, outer = run_calls(read, run.exchange)
    merged = run.commits[manifest.version_of(p)].fragments[p]
    assert wire.matches(params, merged.params_checksum)
    assert wire.matches(outer, merged.outer_checksum)


def test_one_long_step_does_not_age_the_points():
  run = Run(config_of("small", 110, snapshot=EVERY_SECOND), arrays=False)
  run.start_all().run_until(lambda: run.committed >= 75)
  before, begun_ns = points_of(run), run.heap.now_ns
  for name in run.learners:
    run.processes[name].pause()
    run.heap.after(60 * SECOND_NS, run.processes[name].resume)
  run.run_until(lambda: run.committed >= 85)
  assert run.heap.now_ns - begun_ns > 60 * SECOND_NS
  after = points_of(run)
  assert max(x.trained_ns for x in after.values()) < 10 * SECOND_NS
  assert sorted(before)[-2] in after


@pytest.mark.parametrize("mode, shards", [("small", 1), ("large", 2)])
def test_points_outlive_restarts_and_snapshots(mode, shards):
  options = EVERY_SECOND | {"every_rounds": 25, "keep": 1}
  config = config_of(mode, 110, snapshot=options)
  run = Run(config.with_keys("syncer", shards=shards), arrays=False)
  writers = set()

  def note(actor, call):
    if call.args[0].startswith(keys.RESTORE_POINTS):
      writers.add(actor)
    return call

  run.exchange.on_submit = note
  run.start_all().run_until(lambda: run.committed >= 75)
  before = points_of(run)
  run.crash("syncer", 20 * SECOND_NS)  # The time without training is no age.
  run.run_to_the_end()
  points = points_of(run)
  seconds = [x.trained_ns // SECOND_NS for x in points.values()]
  assert seconds == [6, 9, 10] and min(points) in before
  assert writers == {"syncer"}
  rounds = map(keys.restore_point_round, run.exchange.list(keys.RESTORE_POINTS))
  assert {t for t, _ in rounds} <= {*points, *range(max(points), 110)}
  for manifest in points.values():
    assert_holds_merged_versions(run, manifest)


def test_a_point_that_fails_its_check_deletes_no_older_one():
  config = config_of("small", 80, snapshot={"restore_hours": (1 / 3600,)})
  run, spoilt = Run(config, arrays=False), set()
  run.start_all().run_until(lambda: len(points_of(run)) == 2)
  before = points_of(run)

  def spoil(actor, call):
    key = call.args[0]
    if key.startswith(keys.RESTORE_POINTS) and key.endswith(".1.params"):
      spoilt.add(key)
      return replace(call, args=(key, b"?"))
    return call

  run.exchange.on_submit = spoil
  run.run_to_the_end()
  assert len(spoilt) > 3 and points_of(run) == before
  assert sum(run.exchange.peek(key) is not None for key in spoilt) <= 1


def test_a_slow_point_names_its_later_versions_and_is_restored(monkeypatch):
  write = snapshots.write_fragment

  def slowly(*args):
    stored = yield from write(*args)
    yield Pause(3 * SECOND_NS // 10)
    return stored

  monkeypatch.setattr(snapshots, "write_fragment", slowly)
  config = config_of("large", 30, snapshot=EVERY_SECOND)
  run = Run(config).start_all()
  run.run_until(lambda: points_of(run))
  ((t, manifest),) = points_of(run).items()
  assert max(manifest.versions) > t
  assert_holds_merged_versions(run, manifest)
  source, target = MemoryStore(run.objects()), MemoryStore()
  row = restore.table(source).splitlines()[1]
  assert row.split()[0] == str(t) and "none (restore point after 0.0 h" in row
  assert row.endswith(f"with merges up to round {max(manifest.versions)})")
  restore.restore(source, restore.find(source, t, config), target, config)
  restored = Run(config, objects=target.objects).start_all()
  restored.run_to_the_end()
  assert restored.committed == 30 and not restored.damage_found


# --- On a processor that rounds differently -----------------------------------


@pytest.fixture
def other_processor(monkeypatch):
  """Merges that are repeated give other last bits; returns their rounds."""
  merge_again, rounds = background._merge_again, []

  def differently(t, link, scratch):
    yield from merge_again(t, link, scratch)
    fragment = scratch._fragments[link.fragment]
    residual = jax.tree.map(
      lambda x: np.nextafter(np.asarray(x), np.float32(1)), fragment.residual
    )
    scratch._fragments[link.fragment] = fragment._replace(residual=residual)
    rounds.append(t)

  monkeypatch.setattr(background, "_merge_again", differently)
  return rounds


def assert_restores(source, cut, config, commit):
  """The parameters are the commit's, and some outer states are not."""
  target = MemoryStore()
  restore.restore(source, cut, target, config)
  pairs = list(
    zip(cut.manifest.commit.fragments, commit.fragments, strict=True)
  )
  assert all(a.params_checksum == b.params_checksum for a, b in pairs)
  assert any(a.outer_checksum != b.outer_checksum for a, b in pairs)
  return target


@pytest.mark.slow
def test_another_processor_restores_the_newest_commit(other_processor, caplog):
  objects, commits = losses.stored_run("large", "stopped", arrays=True)
  source, config = MemoryStore(objects), config_of("large", 30)
  cut = restore.newest(source, config)
  target = assert_restores(source, cut, config, commits[max(commits)])
  assert "because this processor rounds differently" in caplog.text
  run = Run(config, objects=target.objects).start_all()
  run.run_to_the_end()
  assert run.committed == 30 and not run.damage_found


@pytest.mark.parametrize("case", ["take-over", "shards"])
def test_another_processor_takes_usable_snapshots(other_processor, case):
  config = config_of("large", 40, snapshot={"every_rounds": 24, "keep": 1})
  if case == "shards":
    run = Run(config.with_keys("syncer", shards=3))
  else:
    objects, _ = losses.stored_run("large", "stopped", arrays=True)
    run = Run(config, objects=objects)
  key = keys.manifest(keys.snapshot(24))
  run.start_all().run_until(lambda: run.exchange.peek(key))
  source = MemoryStore(run.objects())
  cut = restore.find(source, 24, config)
  assert_restores(source, cut, config, run.commits[24])

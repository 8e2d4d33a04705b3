"""Restore points: their ages, their cost, and restores from them."""

import jax
import numpy as np
import pytest
from msgspec.structs import replace

from ddiloco.config import SnapshotConfig
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import snapshots
from ddiloco.engine.ports import Pause, run_calls
from ddiloco.engine.syncer import storage
from ddiloco.engine.syncer.saving import PointWriter
from ddiloco.live.run import restore
from ddiloco.protocol import keys, restore_points, wire
from ddiloco.protocol.messages import Commit
from tests.engine.syncer import losses
from tests.engine.syncer.losses import Run, config_of
from tests.sim.small import MemoryStore

HOUR_NS = 3600 * SECOND_NS
EVERY_SECOND = {"restore_hours": (1 / 3600, 3 / 3600)}  # 10 and 30 rounds


def test_a_month_of_training_always_has_a_point_of_each_age():
  wanted, points, most = restore_points.of_config(SnapshotConfig()), {}, 0
  assert wanted == (HOUR_NS, 6 * HOUR_NS, 24 * HOUR_NS)
  for t in range(0, 3_000_000, 71):  # a look every minute
    commit = Commit("run", t, 1, "", (), step_ns=840_000_000)
    now_ns = restore_points.compute_trained_ns(points, 0, commit)
    if restore_points.is_due(points, now_ns, wanted):
      points[t] = now_ns
      most = max(most, len(points))
      points = {
        u: points[u] for u in restore_points.choose_kept(points, wanted)
      }
      assert t in points
    for age in wanted if now_ns > 26 * HOUR_NS else ():
      assert any(0.97 <= (now_ns - x) / age <= 2 for x in points.values())
  cost = restore_points.estimate_cost(
    SnapshotConfig(), 141 * 10**9, 3_000_000 * 0.84
  )
  assert (cost.taken, cost.held) == (707, most)
  assert cost.held_bytes == 7 * 141 * 10**9
  assert not restore_points.estimate_cost(
    SnapshotConfig(restore_hours=(0.0,)), 1, 1e6
  )


def keep_for(days, resumes):
  """Yields the kept points after each new one, at one round a second."""
  wanted, points = restore_points.of_config(SnapshotConfig()), {}
  for t in range(60, int(days * 86_400), 60):
    now_ns = t * SECOND_NS
    is_early = now_ns < HOUR_NS and restore_points.has_doubled(points, 0, t, 60)
    if (
      t in resumes or is_early or restore_points.is_due(points, now_ns, wanted)
    ):
      points[t] = now_ns
      kept = restore_points.choose_kept(points, wanted, points.keys() & resumes)
      points = {u: points[u] for u in kept}
      yield t, kept


def test_a_resumes_point_stays_for_a_day_and_displaces_no_age():
  resume = 71 * 3600 + 600
  plain = dict(keep_for(5, set()))
  for t, kept in keep_for(5, {resume}):
    assert len(kept) <= 7
    if resume <= t < resume + 86_400:
      assert resume in kept
    for age in (3600, 6 * 3600, 86_400) if t > 2 * 86_400 else ():
      assert any(age <= t - u <= 2 * age for u in kept)
  assert max(map(len, plain.values())) == len(kept) == 6


def test_many_short_attempts_keep_the_point_before_the_first():
  attempts = set(range(1500, 3000, 60))
  *_, (_, kept) = keep_for(3000 / 86_400, attempts)
  assert len(kept) == 7 and {min(attempts), max(attempts)} <= kept


def points_of(run):
  manifests = run_calls(snapshots.read_restore_points(), run.exchange)
  return {x.commit.round: x for x in manifests}


def assert_holds_merged_versions(run, manifest):
  for p, ref in enumerate(manifest.commit.fragments):
    read = snapshots.read_fragment(manifest.prefix, p, ref)
    params, outer = run_calls(read, run.exchange)
    merged = run.commits[manifest.version_of(p)].fragments[p]
    assert wire.matches(params, merged.params_checksum)
    assert not outer


def test_a_young_run_has_points_after_doubling_intervals():
  run = Run(config_of("small", 300, snapshot={}), arrays=False)
  interval, taken = run.config.sync.interval_steps, set()

  def look():
    names = run.exchange.list(keys.RESTORE_POINTS)
    begun = {keys.restore_point_round(name)[0] for name in names}
    assert len(begun) <= 7
    taken.update(begun)
    return run.ended

  run.start_all().run_until(look)
  doublings = [(t // interval).bit_length() for t in sorted(taken)]
  assert doublings == list(range(1, (300 // interval).bit_length() + 1))
  assert len(taken) > len(points_of(run)) == 6


def list_resumes(run):
  return [x for x in points_of(run).values() if x.before_resume]


def assert_is_before_the_second_lives(run, manifest):
  first = min(
    t
    for t, commit in run.commits.items()
    if any(x.incarnation == 2 for x in commit.counted)
  )
  assert manifest.digest == run.commits[first].previous
  assert not manifest.versions
  assert_holds_merged_versions(run, manifest)


@pytest.mark.parametrize("mode, shards", [("small", 1), ("large", 2)])
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_resume_begins_with_an_exact_point(mode, shards, is_killed):
  config = config_of(mode, 80, snapshot={}).with_keys("syncer", shards=shards)
  run = Run(config, arrays=False)
  run.start_all().run_until(lambda: run.committed >= 25)
  if is_killed:
    for name in (*run.syncers, *run.learners):
      run.crash(name, SECOND_NS)
  else:
    run.stop_all()
    run.start_all()
  run.run_to_the_end()
  (manifest,) = list_resumes(run)
  assert_is_before_the_second_lives(run, manifest)


def test_a_lone_learner_that_returns_to_its_syncer_gets_a_point():
  alone = {"learners": {"count": 1}, "sync": {"quorum_min": 1}}
  run = Run(config_of("small", 60, snapshot={}, **alone), arrays=False)
  run.start_all().run_until(lambda: run.committed >= 25)
  run.crash("learner-0", SECOND_NS)
  run.run_to_the_end()
  assert run.commits[60].epoch == 1
  (manifest,) = list_resumes(run)
  assert_is_before_the_second_lives(run, manifest)


@pytest.mark.parametrize("name", ["syncer", "learner-1"])
def test_one_restarted_process_is_no_resume(name):
  run = Run(config_of("small", 60, snapshot={}), arrays=False)
  run.start_all().run_until(lambda: run.committed >= 25)
  run.crash(name, SECOND_NS)
  run.run_to_the_end()
  last = run.commits[60]
  assert 2 in {last.epoch, *(x.incarnation for x in last.counted)}
  assert points_of(run) and not list_resumes(run)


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
  assert seconds == [6, 8, 9, 10] and min(points) in before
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
  read = PointWriter._read_params

  def slowly(*args):
    found = yield from read(*args)
    yield Pause(3 * SECOND_NS // 10)
    return found

  monkeypatch.setattr(PointWriter, "_read_params", slowly)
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


def test_a_point_does_not_copy_the_outer_state(monkeypatch):
  run = Run(config_of("large", 30)).start_all()
  run.run_until(lambda: run.committed >= 2)
  model = run.processes["syncer"].actor.plane.model
  monkeypatch.delattr(type(model.arrays), "pack")
  params = run_calls(model.read_params(0, model.refs[0]), MemoryStore())
  assert wire.matches(params, model.refs[0].params_checksum)


# --- On a processor that rounds differently -----------------------------------


@pytest.fixture
def other_processor(monkeypatch):
  """Merges that are repeated give other last bits; returns their rounds."""
  merge_again, rounds = storage._merge_again, []

  def differently(t, link, scratch):
    yield from merge_again(t, link, scratch)
    fragment = scratch._fragments[link.fragment]
    residual = jax.tree.map(
      lambda x: np.nextafter(np.asarray(x), np.float32(1)), fragment.residual
    )
    scratch._fragments[link.fragment] = fragment._replace(residual=residual)
    rounds.append(t)

  monkeypatch.setattr(storage, "_merge_again", differently)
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

"""`sync.correction` in simulated runs that count steps; see `counting`."""

import jax
import numpy as np
import pytest

from ddiloco.checks.replay import history
from ddiloco.config import ConfigError
from ddiloco.engine import loading, sizes
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.learner.arrays import LearnerArrays
from ddiloco.engine.learner.receiving import NextVersions
from ddiloco.planning import memory
from ddiloco.protocol import keys
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import Contribution, FragmentState
from tests.config.spellings import start
from tests.configs import STRICT_GUARD
from tests.engine.steering import worlds
from tests.extensions import corrections
from tests.extensions.corrections import COUNTER, MODULE, WILD
from tests.extensions.examples import EAGER, PULL
from tests.planning.island_test import small
from tests.protocol import counting
from tests.protocol.counting import NEAR, assert_once, play, read_counts
from tests.protocol.unmerged_test import (
  assert_dropped,
  list_commands,
  list_merges,
  list_refusals,
)
from tests.sim import runs, snapshot_test
from tests.sim.small import MemoryStore

slow = pytest.mark.slow


def make_config(correction=WILD, sync=None, **groups):
  sync = {"correction": correction} | (sync or {})
  return counting.make_config(sync=sync, **groups)


def list_checksums(world):
  commits = (world.commits[t] for t in sorted(world.commits))
  return [ref.params_checksum for x in commits for ref in x.fragments]


# --- What the function gets, and what it changes ------------------------------


class Learner:
  """The arrays of learner 0 of `counting`, of which fragment 0 is watched."""

  def __init__(self, correction, **options):
    config = make_config(correction, options=options)
    model = loading.load_model(config, 0, "")
    self.arrays = LearnerArrays(config, model, model.state)
    self._steps = 0

  def step(self):
    """Returns what the step adds to the parameters."""
    before, self._steps = self.read(), self._steps + 1
    step = Step(self._steps, self._steps - 1, 0, 0)
    self.arrays.finish(self.arrays.step(step))
    return self.read() - before

  def read(self):
    return np.asarray(self.arrays.copy_state()[0])

  def send(self, t, attempt=1):
    work = (Contribution(0, 0, self._steps, self._steps),)
    encoded = self.arrays.encode(Encode(t, attempt, work, 0, 0, 0, 0))
    return np.frombuffer(self.arrays.part(encoded), "f4").reshape(3, -1)

  def take(self, t, value, share, keeps=True):
    self.arrays.settle(Settle(t, int(share > 0)))
    data = np.full(counting.SHAPE, value, "f4").tobytes()
    self.arrays.place(t, 0, FragmentState(t, 1, len(data), "", 0, ""), data)
    self.arrays.apply(ApplyFragments(t, (0,), 1, 1, keeps, share))


def assert_close(actual, expected):
  np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-5)


def assert_seen(**expected):
  jax.effects_barrier()
  (seen,) = corrections.SEEN
  corrections.SEEN.clear()
  assert seen.keys() == expected.keys()
  for name, value in expected.items():
    assert_close(seen[name], value)


def test_what_the_function_gets():
  learner = Learner(f"{MODULE}:Witness")
  jax.effects_barrier()
  corrections.SEEN.clear()
  first = learner.step()
  assert_close(learner.send(1), -first)
  assert_seen(params=first, calls=0, anchor=0, update=-first, steps=1)
  assert_close(learner.send(1, attempt=2), -first)
  second = learner.step()
  learner.take(1, 10, share=0.25)
  trained = {"params": first + second + 4, "calls": 0, "anchor": 0}
  merge = {"version": 10, "update": -first, "share": 0.25, "steps_late": 1}
  assert_seen(**trained, **merge, uncorrected=10 + second)
  assert_close(learner.read(), 13 + second)

  assert_close(learner.send(9), -second)
  assert_seen(params=13 + second, calls=1, anchor=10, update=-second, steps=2)
  learner.take(9, 20, share=0)  # The update was late.
  trained = {"params": 17 + second, "calls": 1, "anchor": 10}
  merge = {"version": 20, "update": 0, "share": 0, "steps_late": 1}
  assert_seen(**trained, **merge, uncorrected=20 + second)

  learner.take(17, 30, share=0, keeps=False)
  assert_close(learner.read(), 30)
  assert_close(learner.send(25), 0)
  assert_seen(params=30, calls=0, anchor=30, update=0, steps=2)


def test_the_eager_update_predicts_a_merge_that_repeats_itself():
  learner = Learner(EAGER)
  first = learner.step()
  learner.send(1)
  assert_close(learner.read(), first)
  learner.take(1, 10, share=0.25)
  assert_close(learner.read(), 10)
  second = learner.step()
  learner.send(9)
  assert_close(learner.read(), 20 + 0.25 * (second - first))


def test_the_pull_goes_a_part_of_the_way():
  learner = Learner(PULL, pull=0.75)
  first = learner.step()
  learner.send(1)
  learner.take(1, 10, share=0.5)
  assert_close(learner.read(), 0.25 * first + 7.5)


def test_a_function_that_corrects_nothing_changes_no_bit():
  groups = {"codec": {"up": "int4"}, "stop": {"rounds": 24}}
  found = []
  for correction in "", f"{MODULE}:Plain":
    world, _ = counting.begin(make_config(correction, **groups))
    worlds.finish(world)
    found.append(list_checksums(world))
  assert found[0] == found[1] and len(set(found[0])) > 8


@pytest.mark.parametrize("name", ["quickstart", "byo_jax"])
def test_the_key_changes_no_other_key(name):
  plain = start([f"--config={name}"])
  config = start([f"--config={name}", f"--config.sync.correction={EAGER}"])
  assert config == plain.with_keys("sync", correction=EAGER)


# --- Each step is merged once -------------------------------------------------


def test_unequal_learners_get_their_shares():
  world = play(make_config(learners={"slowdown": (1.0, 2.0)}))
  assert_once(read_counts(world))
  applied = list_commands(world, ApplyFragments, "learner-1")
  shares = {(x.round, p): x.share for x in applied for p in x.fragments}
  expected = {}
  for commit in list_merges(world):
    for i, item in enumerate(commit.counted[0].contributions):
      steps = {x.learner: x.contributions[i].steps for x in commit.counted}
      key = commit.fragments[item.fragment].version, item.fragment
      expected[key] = steps.get(1, 0) / sum(steps.values())
  assert shares == pytest.approx({key: expected[key] for key in shares})
  assert any(0 < x < 0.4 for x in shares.values())


@slow
def test_late_and_refused_updates_and_a_missed_version():
  script = (
    "at round 12 layout learner 0; at round 24 partition learner 1 for 0.7s;"
    " at round 48 pause syncer for 2s"
  )
  world = play(make_config(sim=NEAR, codec={"up": "int4"}), script, 4)
  assert list_refusals(world)
  assert max(x.attempt for x in list_commands(world, Encode)) > 1
  applied = list_commands(world, ApplyFragments, "learner-1")
  assert any(x.keeps and not x.share for x in applied)
  assert_once(read_counts(world))


@slow
def test_versions_that_overwrite_drop_the_correction():
  script = "at round 16 partition learner 1 for 4s"
  world = play(make_config(sim=NEAR), script)
  assert not all(x.keeps for x in list_commands(world, ApplyFragments))
  assert_dropped(read_counts(world), learner=1)


@slow
def test_an_outlier_drops_the_correction():
  config = make_config(sync=STRICT_GUARD)
  world = play(config, "at round 24 outlier learner 1 by 1000x")
  assert any(y.scale for x in list_merges(world) for y in x.counted)
  assert_dropped(read_counts(world), learner=1)


@slow
@pytest.mark.parametrize(
  "correction, params",
  [(WILD, "commit"), (WILD, "peer"), (EAGER, "commit"), (PULL, "commit")],
)
def test_a_restart_sends_no_correction(correction, params):
  groups = {"live": {"checkpoint_every_steps": 4}}
  config = make_config(correction, recovery={"params": params}, **groups)
  world = play(config, "at round 20 kill learner 1 for 0.5s")
  assert sum(x.who == "learner-1" for x in world.lives) == 2
  counts = read_counts(world)
  assert_once(counts[:, :1], steps=[counting.ACTIVE])
  assert counts.min() == 0 and counts[:, 1, 60 : counting.ACTIVE].all()
  assert not counts[:, 2].any() and not counts[:, :, counting.ACTIVE :].any()


@pytest.mark.parametrize(
  "rounds_max, source",
  [(100, "restored"), pytest.param(0, "donor", marks=slow)],
)
def test_only_its_own_checkpoint_has_a_learners_state(
  monkeypatch, rounds_max, source
):
  made, make = [], JaxCompute.learner_arrays

  def read(arrays):
    return corrections.list_counts(arrays.corrector.states)

  def watch(self, learner, state):
    arrays = make(self, learner, state)
    if learner == 1:
      made.append((arrays, read(arrays)))
    return arrays

  monkeypatch.setattr(JaxCompute, "learner_arrays", watch)
  config = make_config(
    COUNTER,
    live={"checkpoint_every_steps": 1},
    recovery={"checkpoint_rounds_max": rounds_max},
  )
  world = play(config, "at round 30 kill learner 1 for 0.5s")
  last = history.load(worlds.store_of(world)).lives[-1]
  assert last.incarnation == 2 and getattr(last.header, source)
  (killed, _), (restarted, first) = made
  assert read(killed).min() >= 2
  if source == "restored":
    assert first.min() >= 2 and set(read(killed) - first) <= {0, 1}
  else:
    assert not first.any()
  applied = list_commands(world, ApplyFragments, "learner-1")
  assert all(x.keeps for x in applied)
  total = read(killed).sum() + (read(restarted) - first).sum()
  assert total == sum(len(x.fragments) for x in applied)


@pytest.mark.soak
def test_a_restart_from_a_checkpoint_replays_bit_for_bit(tmp_path):
  config = snapshot_test.snapped(
    sync={"correction": EAGER, "fragmentation": "balanced_sub_tensor"},
    learners={"count": 2, "slowdown": (1.0, 1.5)},
    live={"checkpoint_every_steps": 2},
    stop={"rounds": 40},
  )
  script = "at round 18 kill learner 1 for 0.1s"
  store = snapshot_test.play(tmp_path, config, script)
  assert [x for x in history.load(store).lives if x.header.restored]
  result = runs.replay(store)
  assert result["first_mismatch"] is None
  assert result["matched"] == result["commits"] > 0


@slow
def test_a_restore_continues_with_the_correction(monkeypatch):
  # A prefetched version would be applied before the snapshot is taken.
  monkeypatch.setattr(NextVersions, "get_found", lambda self: {})
  config = make_config(snapshot={"every_rounds": 13})
  first, _ = counting.begin(config)
  manifest = keys.manifest(keys.snapshot(13))
  assert first.run(lambda: first.exchange.peek(manifest), events_max=10_000)
  source, target = worlds.store_of(first), MemoryStore()
  assert len(snapshot_test.manifest(source, 13).learners) == 2
  snapshot_test.restored_into(target, source, 13, config)
  world, _ = counting.begin(config, restored=target)
  counting.drain(world, 4)
  assert_once(read_counts(world))


@pytest.mark.soak
def test_a_real_training_on_cut_tensors_replays_bit_for_bit(tmp_path):
  sync = {"correction": EAGER, "fragmentation": "balanced_sub_tensor"}
  config = snapshot_test.snapped(sync=sync)
  script = "at round 22 kill learner 1 for 0.3s"
  store = snapshot_test.play(tmp_path / "eager", config, script)
  for since in None, 34:
    result = runs.replay(store, since=since)
    assert result["first_mismatch"] is None
    assert result["matched"] == result["commits"] > 0
  plain = config.with_keys("sync", correction="")
  other = snapshot_test.play(tmp_path / "plain", plain, script)
  last = [runs.commits(x)[60].fragments for x in (store, other)]
  assert last[0][0].params_checksum != last[1][0].params_checksum


# --- Mistakes -----------------------------------------------------------------


@pytest.mark.parametrize(
  "name, text",
  [
    ("Flat", r"update returns float32\[384\] instead of float32\[3, 128\]"),
    ("Narrow", "on_send returns bfloat16"),
    ("Forgetful", "instead of the pair of its result and the next state"),
    ("Growing", "must keep the structure"),
    ("Raising", r"KeyError: 'absent' \(corrections.py, line \d+\)"),
    ("Dividing", "not finite for zeros"),
    ("nothing", "has no method init"),
    ("Absent", "cannot be loaded"),
  ],
)
def test_a_bad_function_is_refused_before_the_run(name, text):
  with pytest.raises(ConfigError, match=f"sync.correction = .*{text}"):
    loading.load_model(make_config(f"{MODULE}:{name}"), 0, "")


def test_later_values_that_are_not_finite_end_the_learner_and_harm_nothing():
  world, _ = counting.begin(make_config(f"{MODULE}:Overflowing"))
  with pytest.raises(ConfigError, match="Overflowing' gives .* not applied"):
    counting.drain(world)
  assert 4 * counting.INTERVAL < world.committed < 7 * counting.INTERVAL
  assert set(read_counts(world).flat) == {0, 1} and not list_refusals(world)


@pytest.mark.parametrize(
  "sync", [{"keep_progress": False}, {"blend": 0.5}, {"anchor": "any"}]
)
def test_keys_that_overwrite_steps_are_refused(sync):
  with pytest.raises(ConfigError, match="Set sync.keep_progress=True"):
    loading.load_model(make_config(sync=sync), 0, "")


# --- Memory -------------------------------------------------------------------


def test_a_learner_without_it_holds_nothing_more():
  learner = Learner("")
  learner.step()
  learner.send(1)
  learner.take(1, 10, share=0.5)
  assert learner.arrays.corrector is None
  assert len(learner.arrays.capture().anchors) == counting.INTERVAL
  assert all(x.origin is None for x in learner.arrays._fragments)


@slow
def test_a_plan_counts_what_a_sharded_learner_holds():
  sync = {"num_fragments": 3, "fragmentation": "balanced_sub_tensor"}
  plain, config = small(sync=sync), small(sync=sync | {"correction": WILD})
  before, counted = (
    memory.count_resident(x, memory.load_shapes(x, 0), 1)
    for x in (plain, config)
  )
  model = loading.load_model(config, 0, "")
  arrays = LearnerArrays(config, model, model.state)
  added = jax.tree.leaves(arrays.capture().anchors[3:])
  assert counted.corrections == sum(x.addressable_data(0).nbytes for x in added)
  assert counted.corrections < sizes.tree_bytes(added)
  assert before.corrections == 0 and counted.open_rounds > before.open_rounds
  assert "corrections" in str(counted) and "corrections" not in str(before)
  stored = [
    sizes.of_shapes(x, model.program.params(model.state), 0)
    for x in (plain, config)
  ]
  assert stored[1].snapshot - stored[0].snapshot == sizes.tree_bytes(added)
  states = sizes.tree_bytes(arrays.corrector.states)
  assert stored[1].checkpoint - stored[0].checkpoint == states > 0

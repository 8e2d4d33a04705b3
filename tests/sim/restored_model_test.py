"""A restored run has its whole model, and reports no damage that it lacks."""

import numpy as np
import pytest

from ddiloco.config import ConfigError
from ddiloco.engine import loop_buffers
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.ports import run_calls
from ddiloco.live.run import restore
from ddiloco.loop import keeper, ties
from ddiloco.protocol import keys
from tests.sim.small import MemoryStore
from tests.sim.snapshot_test import go_on, play, restored_into, snapped

CONFIG = snapped().with_keys("snapshot", restore_hours=(1e-4,))


def store_buffers(store, t, mean):
  stored = loop_buffers.Stored({"mean": np.array([mean])}, [])
  run_calls(loop_buffers.write(1, t, stored), store)


@pytest.fixture(name="plain", scope="module")
def plain_fixture(tmp_path_factory):
  return play(tmp_path_factory.mktemp("plain"), CONFIG, arrays=False)


@pytest.fixture(name="source")
def source_fixture(plain):
  """A run whose buffers have become useless after its snapshots and points."""
  _, store = go_on(plain, 34, CONFIG, spoil=lambda x: store_buffers(x, 34, 1.0))
  store_buffers(store, 60, 1e9)
  ties.write_ties(store, [("a", "b")])
  return store


def test_snapshots_and_points_have_the_buffers_of_their_time(source, caplog):
  manifests = restore.listing(source)
  assert {x.is_restore_point for x in manifests} == {False, True}
  source.delete(keys.TIED)
  for manifest in manifests:
    restored_into(
      target := MemoryStore(), source, manifest.commit.round, CONFIG
    )
    assert keeper.read(target) == ({"mean": [1]}, [])
    assert ties.read_ties(target, {"a": (), "b": ()}) == [("a", "b")]
    target.delete_prefix(keys.BUFFERS)
    assert keeper.read(target).missing == ["mean"]
  assert not caplog.messages


def test_a_snapshot_whose_buffers_are_lost_is_refused(source):
  source.delete(keys.snapshot(51) + "buffers")
  with pytest.raises(ConfigError, match="51 cannot be used.*buffers are gone"):
    restored_into(target := MemoryStore(), source, 51, CONFIG)
  assert not target.objects
  assert "round 51 is damaged: the model's buffers" in restore.table(source)


def test_a_users_program_gets_no_data_order(plain, caplog):
  restored_into(target := MemoryStore(), plain, 34, CONFIG)
  assert not caplog.messages and not [x for x in target.objects if "order" in x]


@pytest.mark.slow
def test_an_anchor_that_was_behind_at_the_snapshot_is_no_damage(
  tmp_path, caplog
):
  config = snapped(
    sync={"overlap_steps": 2, "apply": "at_overlap", "wait": "exact"},
    stop={"rounds": 28},
  )
  source = play(tmp_path, config)
  manifest = restore.find(source, 17, config).manifest
  versions = [ref.version for ref in manifest.commit.fragments]
  anchors = [[x.anchor for x in m.state.fragments] for m in manifest.learners]
  assert any(x != versions for x in anchors)
  go_on(source, 17, config, JaxCompute(config, ""))
  assert "other bits" not in caplog.text

"""A compute with only the members that release 0.3.0 required."""

import pytest

from ddiloco.engine.null_arrays import (
  NullLearnerArrays,
  NullLearnerBytes,
  NullStateBytes,
)
from ddiloco.protocol import keys
from ddiloco.replay import history as history_lib
from ddiloco.sim.compute import NullCompute
from tests.sim import runs
from tests.sim.small import make_config


@pytest.fixture(autouse=True)
def without_optional_members(monkeypatch):
  for name in ("initial", "position", "state_receiver", "arrays_receiver"):
    monkeypatch.delattr(NullCompute, name)
  monkeypatch.delattr(NullLearnerArrays, "data_order")
  monkeypatch.delattr(NullStateBytes, "chunks")
  monkeypatch.delattr(NullLearnerBytes, "chunks")


@pytest.mark.parametrize("checkpoint_every", [0, 5])
def test_a_killed_learner_recovers_its_state(tmp_path, checkpoint_every):
  config = make_config(
    live={"checkpoint_every_steps": checkpoint_every},
    recovery={"prefer_peer_bytes_max": 0},
    syncer={"large": "on"},
    snapshot={"every_rounds": 10},
    stop={"rounds": 45},
  )
  kill = "at round 20 kill learner 1 for 1s"
  store = runs.train(tmp_path, config, seed=3, faults=kill, arrays=False)
  headers = [life.header for life in history_lib.load(store).lives]
  (second,) = [header for header in headers if header.incarnation == 2]
  assert second.restored if checkpoint_every else second.donor
  assert store.list(keys.SNAPSHOTS)

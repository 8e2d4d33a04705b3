"""The run keeps the buffers that training changes, and names missing ones."""

import numpy as np
import pytest

from ddiloco.engine.ports import ExchangeError
from ddiloco.live._loop import buffers
from tests.sim.small import MemoryStore


class Array:
  def __init__(self, values):
    self.values = np.array(values)
    self.shape, self.nbytes = self.values.shape, self.values.nbytes

  def read(self):
    return self.values.copy()

  def write(self, values):
    self.values[...] = values


def start(learner, **values):
  own = {path: Array(x) for path, x in values.items()}

  def hash_buffers():
    return {path: int(x.values.sum()) for path, x in own.items()}

  return own, buffers.BufferKeeper(learner, lambda: own, hash_buffers)


def train(store, learner, t, change):
  own, keeper = start(learner, running_mean=[0.0])
  own["running_mean"].values += change
  keeper.count_step(store, t)
  keeper.store(store, t)


def test_changed_buffers_are_restored_up_to_the_limit(caplog):
  store, mebibyte = MemoryStore(), 2**20
  values = {"count": 0, "flags": [False], "mask": [1.0], "grown": [0.0]}
  for path, size in ("fits", 2), ("next", 3), ("queue", 5), ("table", 5):
    values[path] = np.zeros(size * mebibyte, "u1")
  own, keeper = start(0, **values)
  for path in own.keys() - {"mask", "table"}:
    own[path].values[...] = 1
  keeper.count_step(store, 1)
  keeper.store(store, 1)
  later, keeper = start(1, **values | {"mask": [7.0], "grown": [0.0, 0.0]})
  keeper.restore(store, 4, is_under_way=True)
  assert [k for k, x in later.items() if np.all(x.values == 1)] == [
    "count",
    "flags",
    "fits",
  ]
  assert "does not store: 'grown', 'next', 'queue'. " in caplog.text


@pytest.mark.parametrize("learner, value", [(None, 3), (0, 3), (1, 2), (7, 3)])
def test_the_newest_count_unless_ones_own_are_recent(learner, value):
  store = MemoryStore()
  for m, t, change in (0, 9, 1), (1, 98, 2), (10, 100, 3), (11, 200, np.nan):
    train(store, m, t, change)
  assert buffers.read(store, learner, 4).arrays["running_mean"] == [value]


def test_a_killed_learner_leaves_one_recent_object():
  store, (own, keeper) = MemoryStore(), start(1, count=0)
  train(store, 10, 1, 1)
  for t in range(1, 100):
    own["count"].values += 1
    keeper.count_step(store, t)
    keeper.finish()
  assert sorted(store.list("loop/")) == [
    "loop/buffers.1.64",
    "loop/buffers.10.1",
  ]
  assert buffers.read(store).arrays == {"count": 64}


def test_a_learner_without_steps_stores_nothing():
  store, (own, keeper) = MemoryStore(), start(1, count=0)
  own["count"].values += 1
  keeper.store(store, 5)
  assert not store.list("loop/")


@pytest.mark.parametrize("is_under_way", [False, True])
def test_statistics_that_the_run_lacks_are_named(caplog, is_under_way):
  _, keeper = start(1, running_mean=[0.0], mask=[1.0])
  keeper.restore(MemoryStore(), 4, is_under_way=is_under_way)
  assert caplog.text.count("not store: 'running_mean'. ") == is_under_way


def test_statistics_that_training_leaves_alone_are_not_named(caplog):
  store = MemoryStore()
  train(store, 0, 20, 0)
  own, keeper = start(1, running_mean=[5.0])
  keeper.restore(store, 4, is_under_way=True)
  assert own["running_mean"].values == [5] and not caplog.text


@pytest.mark.parametrize("learner", [0, 1])
@pytest.mark.parametrize("changes", [(0, 1), (1, 0)])
def test_constant_statistics_never_hide_trained_ones(learner, changes):
  store = MemoryStore()
  for change in changes:
    train(store, 0 if change else learner, 10 if change else 90, change)
  assert buffers.read(store, learner, 4).arrays["running_mean"] == [1]


def test_damage_and_outages_only_warn(caplog, monkeypatch):
  def fail(*_, **__):
    raise ExchangeError("the store is away")

  store = MemoryStore()
  train(store, 0, 5, 1)
  data = store.get("loop/buffers.0.5").value
  store.put("loop/buffers.1.6", data[:-1] + b"x")
  store.put("loop/buffers.2.7", b"garbage")
  store.put("loop/buffers.x", b"")
  assert buffers.read(store).arrays["running_mean"] == [1]
  assert caplog.text.count("is damaged") == 2
  monkeypatch.setattr(store, "put", fail)
  train(store, 0, 9, 1)
  assert "could not be stored: the store is away" in caplog.text

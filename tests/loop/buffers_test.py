"""The run keeps the buffers that training changes, and compares the others."""

import functools

import jax.numpy as jnp
import numpy as np
import pytest

from ddiloco.config import ConfigError
from ddiloco.loop import buffers, keeper, ties
from ddiloco.protocol import keys
from ddiloco.store.interface import DamagedRun, ExchangeError
from tests.sim.small import MemoryStore


class Learner:
  """Calls a keeper as a role does, on buffers that are NumPy arrays."""

  def __init__(self, store, learner, t=0, *, is_over=False, **values):
    self.store, self.values = store, {k: np.array(x) for k, x in values.items()}
    own = self.find_buffers()
    summaries = {path: x.summarize() for path, x in own.items()}
    self.keeper, self.reads = keeper.BufferKeeper(self, summaries), 0
    self.keeper.compare(store, None, learner)
    store.put(keys.member(learner, 1), b"")
    options = {"is_replaced": True, "is_over": is_over}
    buffers.write(own, self.keeper.choose(store, learner, t, 4, **options))
    self.keeper.begin()

  def find_buffers(self):
    return {
      k: buffers.ArrayBuffer(x, functools.partial(self.values.__setitem__, k))
      for k, x in self.values.items()
    }

  def digest_buffers(self, paths):
    return {path: self.find_buffers()[path].digest() for path in paths}

  def read_buffers(self, paths):
    self.reads += 1
    return {path: self.find_buffers()[path].read() for path in paths}

  def step(self, t, **changes):
    for path, change in changes.items():
      self.values[path] += change
    is_handed_in = self.keeper.count_step(self.store, t)
    self.keeper.finish()
    return is_handed_in

  def leave(self, t):
    self.keeper.check_leaving()
    self.keeper.store(self.store, t, self.keeper.collect_last())


def train(store, learner, t, change):
  one = Learner(store, learner, mean=[0.0])
  one.step(t, mean=change)
  one.leave(t)


def test_changed_buffers_of_any_size_are_restored():
  store = MemoryStore()
  values = {"count": 0, "flags": [False], "mask": [1.0], "grown": [0.0]}
  values["table"] = np.zeros(9 * 2**20, "u1")
  first = Learner(store, 0, **values)
  first.values["grown"] = np.arange(3.0)
  first.step(1, count=1, flags=True, table=1)
  first.leave(1)
  later = Learner(store, 1, 9, **values)
  np.testing.assert_equal(later.values, first.values)
  assert later.values["table"].all() and "mask" not in keeper.read(store).arrays


def test_large_buffers_are_not_copied_at_every_look(monkeypatch):
  monkeypatch.setattr(keeper, "_BYTES_A_LOOK", 8)
  store = MemoryStore()
  one = Learner(store, 0, table=np.zeros(1000), late=[0.0])
  for t in range(1, 20):
    one.step(t, table=1, late=t == 7)
  assert one.reads == 2  # each time that another buffer has changed
  one.leave(20)
  assert keeper.read(store).arrays["table"][0] == 19


@pytest.mark.parametrize("learner, value", [(None, 3), (0, 3), (1, 2), (7, 3)])
def test_the_newest_count_unless_ones_own_are_recent(learner, value):
  store = MemoryStore()
  for m, t, change in (0, 9, 1), (1, 98, 2), (10, 100, 3), (11, 200, np.nan):
    train(store, m, t, change)
  assert keeper.read(store, learner, 4).arrays["mean"] == [value]


def test_buffers_that_different_learners_change_all_arrive():
  store = MemoryStore()
  first, second = (Learner(store, m, a=[0.0], b=[0.0]) for m in range(2))
  first.step(5, a=1)
  second.step(9, b=2)
  assert keeper.read(store) == ({"a": [1], "b": [2]}, [])


def test_a_killed_learner_leaves_recent_buffers_in_place_of_older_ones():
  store = MemoryStore()
  train(store, 10, 1, 1)
  one = Learner(store, 1, 2, mean=[0.0])
  for t in range(3, 6):  # A restore point may still need the earlier ones.
    one.step(t, mean=1)
    assert keeper.read(store).arrays == {"mean": [1]}
  for t in range(6, 100):
    one.step(t, mean=1)
  assert store.list(keys.BUFFERS) == [
    "loop/buffers.1.66",
    "loop/buffers.1.66-copy",
  ]
  assert keeper.read(store).arrays == {"mean": [65]}


def test_a_learner_without_steps_stores_nothing():
  store = MemoryStore()
  one = Learner(store, 1, count=0)
  one.values["count"] += 1
  one.leave(5)
  assert keeper.read(store) is None


@pytest.mark.parametrize("damage", [None, b"garbage"])
def test_no_single_object_is_needed(damage):
  whole = MemoryStore()
  train(whole, 0, 2, 7)
  one = Learner(whole, 1, mean=[0.0])
  one.step(9, mean=1)
  ties.write_ties(whole, [("a", "b")])
  names = whole.list("loop/")
  assert len(names) == 10
  for name in names:
    store = MemoryStore(dict(whole.objects))
    store.delete(name) if damage is None else store.put(name, damage)
    assert Learner(store, 2, 9, is_over=True, mean=[5.0]).values == {"mean": 1}
    shapes = {"a": (2,), "b": (2,)}
    assert ties.read_ties(store, shapes, repairs=True) == [("a", "b")]
    for key in keys.TIED, keys.TIED_COPY, keys.FROZEN, keys.FROZEN_COPY:
      assert store.get(key).value == whole.get(key).value


def test_a_damaged_record_without_a_copy_is_an_error():
  store = MemoryStore()
  for key in keys.TIED, keys.FROZEN, "loop/buffers.0.5":
    store.put(key, b"garbage")
  for read in (
    buffers.read_summaries,
    keeper.read,
    lambda x: ties.read_ties(x, {}),
  ):
    with pytest.raises(DamagedRun, match="loop/.* is damaged.*no intact copy"):
      read(store)


def test_lost_buffers_are_refused_unless_training_can_replace_them(caplog):
  store = MemoryStore()
  train(store, 0, 20, 1)
  store.delete_prefix(keys.BUFFERS)
  with pytest.raises(DamagedRun, match="trained values of 'mean', so"):
    Learner(store, 1, 20, is_over=True, mean=[0.0])
  Learner(store, 1, 20, is_over=True, mean=[0.9])  # from a checkpoint
  assert not caplog.text
  Learner(store, 1, 20, mean=[0.0])
  assert "so learner 1 trains them again" in caplog.text


def test_an_outage_is_retried_in_training_and_raises_at_the_end(monkeypatch):
  def fail(*_, **__):
    raise ExchangeError("the store is away")

  store = MemoryStore()
  one = Learner(store, 0, mean=[0.0])
  with monkeypatch.context() as patch:
    patch.setattr(store, "put", fail)
    assert one.step(1, mean=1)
    with pytest.raises(ExchangeError, match="away"):
      one.leave(1)
  assert keeper.read(store) is None
  one.step(2, mean=1)
  assert keeper.read(store).arrays == {"mean": [2]}


def test_a_reader_misses_nothing_while_buffers_are_first_stored(monkeypatch):
  def put_and_read(*arguments, **options):
    put(*arguments, **options)
    found.append(keeper.read(store))

  store, found = MemoryStore(), []
  one, put = Learner(store, 0, mean=[0.0]), store.put
  monkeypatch.setattr(store, "put", put_and_read)
  one.step(1, mean=1)
  assert [x.missing for x in found] == [[]] * 4 and found[-1].arrays


def test_steps_are_held_back_until_they_have_changed_what_differs():
  store = MemoryStore()
  Learner(store, 0, slow=[0.0], base=[1.0])
  healthy = Learner(store, 1, slow=[5.0], base=[1.0])
  assert [healthy.step(0, slow=i == 3) for i in range(1, 5)] == [0, 0, 1, 1]
  wrong = Learner(store, 2, slow=[6.0], base=[2.0])
  assert not any(wrong.step(0) for _ in range(31))
  for call in wrong.leave, wrong.step:
    with pytest.raises(ConfigError, match="than the run: 'base'. "):
      call(0)


def test_a_restart_may_bring_a_change_that_was_not_recorded_yet():
  store = MemoryStore()
  killed = Learner(store, 0, late=[0.0])
  for t in range(40):
    killed.step(t, late=t > 35)
  with pytest.raises(ConfigError, match="'late'"):
    Learner(store, 1, 40, late=[4.0])
  assert Learner(store, 0, 40, late=[4.0]).step(40, late=1)
  assert Learner(store, 1, 41, late=[9.0]).values == {"late": 5}


@pytest.mark.parametrize("shape", [(), (7,), (300, 40), (5, 64, 3)])
@pytest.mark.parametrize("convert", [np.asarray, jnp.asarray])
def test_only_rounding_is_no_difference(shape, convert):
  def is_same(values):
    summaries = [
      buffers.ArrayBuffer(x, print).summarize() for x in (base, convert(values))
    ]
    return buffers.is_same(*summaries, buffers.Kind.SAVED)

  base, noise = np.random.default_rng(0).normal(size=(2, *shape)).astype("f4")
  base = np.asarray(base)
  assert is_same(base.astype(jnp.bfloat16)) and is_same(base.astype("f2"))
  assert is_same(np.nextafter(base, noise))
  assert not is_same(base + np.float32(0.01) * noise) and not is_same(-base)
  assert not is_same((base + 0.1 * noise).astype(jnp.bfloat16))
  assert not shape or not is_same(base[::-1])


@pytest.mark.parametrize("convert", [np.asarray, jnp.asarray])
def test_a_mask_of_infinities_may_have_another_type(convert):
  mask = np.triu(np.full((9, 9), -np.inf, "f4"), 1)
  first, narrow, other = (
    buffers.ArrayBuffer(convert(x), print).summarize()
    for x in (mask, mask.astype(jnp.bfloat16), mask.T)
  )
  assert buffers.is_same(first, narrow, buffers.Kind.SAVED)
  assert not buffers.is_same(first, other, buffers.Kind.SAVED)


def test_a_summary_never_changes():
  """Stored runs hold summaries."""
  values = np.arange(6, dtype="f4").reshape(2, 3)
  summary = buffers.ArrayBuffer(values, print).summarize()
  assert (summary.checksum, summary.sketch[:6]) == (
    472236510,
    (9, 15, 5, -3, 9, -9),
  )

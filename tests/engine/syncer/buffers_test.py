"""A large model's fragments stay at one place, unless somebody reads them."""

import gc

import jax
import numpy as np
import pytest

from ddiloco.engine._syncer import buffers
from tests.engine.syncer import syncer_arrays_test as rounds
from tests.live import processes


def address(array):
  return array.__array_interface__["data"][0]


def test_copies_have_the_values_and_are_aligned(monkeypatch):
  monkeypatch.setattr(buffers, "_TASK_BYTES", 100)
  arrays = [
    np.arange(77, dtype=np.float32).reshape(7, 11).T,
    np.array(5, np.int32),
    np.zeros((0, 3), np.float32),
    np.arange(9).astype(jax.numpy.bfloat16),
  ]
  for copy, array in zip(buffers.Home().take(arrays), arrays, strict=True):
    np.testing.assert_array_equal(copy, array, strict=True)
    assert not copy.flags.writeable
    assert not copy.size or address(copy) % 64 == 0


@pytest.mark.parametrize("hold", [lambda x: x[3:], memoryview, jax.device_put])
def test_a_version_that_is_held_is_not_overwritten(hold):
  home = buffers.Home()
  held = hold(home.take([np.full(4096, 1, np.float32)])[0])
  (new,) = home.take([np.full(4096, 2, np.float32)])
  assert set(np.asarray(held)) == {1} and set(new) == {2}


class PatientHome(buffers.Home):
  """Waits for XLA, which drops its inputs just after a result is ready.

  A syncer computes checksums and writes a commit in the meantime. The rounds
  of this test close at once.
  """

  def take(self, arrays):
    processes.wait_for("release of the old version", self.is_free, 30)
    return super().take(arrays)

  def is_free(self):
    gc.collect(0)
    return self._block is None or self._block() is None


def test_rounds_reuse_one_place_and_give_the_same_bits(monkeypatch):
  def play():
    arrays, params = rounds.make_arrays(outer={"momentum": 0.9})
    arrays.initialise(params)
    updates, versions, places = rounds.updates_for(arrays), [], []
    for t in range(1, 5):
      rounds.play_round(arrays, t, updates[:3])
      versions.append(arrays.pack(arrays.capture()[0]))
      places += [home._memory for home in arrays._homes.values()]
    return versions, places

  in_heap, places = play()
  assert not places
  monkeypatch.setattr(buffers, "MODEL_BYTES_MIN", 0)
  monkeypatch.setattr(buffers, "Home", PatientHome)
  at_home, places = play()
  assert at_home == in_heap and len(set(at_home)) == 4
  assert len(places) == 4 and all(place is places[0] for place in places)

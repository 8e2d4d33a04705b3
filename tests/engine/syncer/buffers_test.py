"""Versions reuse the memory of earlier ones, unless somebody reads those."""

import gc

import jax
import numpy as np
import pytest

from ddiloco.engine.syncer import buffer_pool
from tests.engine.syncer import syncer_arrays_test as rounds
from tests.live import processes


def address(array):
  return array.__array_interface__["data"][0]


def filled(pool, value, size=4096):
  (array,) = pool.allocate([jax.ShapeDtypeStruct((size,), np.float32)])
  array[:] = value
  return array


@pytest.mark.parametrize("model_bytes", [0, buffer_pool.MODEL_BYTES_MIN])
def test_arrays_are_separate_and_aligned(model_bytes):
  kinds = ((7, 11), "f4"), ((), "i4"), ((0, 3), "f4"), ((9,), "bfloat16")
  specs = [jax.ShapeDtypeStruct(*kind) for kind in kinds]
  arrays = buffer_pool.BufferPool(model_bytes).allocate(specs)
  for i, array in enumerate(arrays):
    array[...] = i
  for i, (array, kind) in enumerate(zip(arrays, kinds, strict=True)):
    assert (array.shape, array.dtype) == kind and (array == i).all()
    assert not array.size or address(array) % 64 == 0


@pytest.mark.parametrize("hold", [lambda x: x[3:], memoryview, jax.device_put])
def test_a_version_that_is_held_is_not_overwritten(hold):
  pool = buffer_pool.BufferPool(buffer_pool.MODEL_BYTES_MIN)
  held = hold(filled(pool, 1))
  new = filled(pool, 2)
  assert set(np.asarray(held)) == {1} and set(new) == {2}


def test_unused_pages_serve_another_size_and_few_are_kept():
  pool = buffer_pool.BufferPool(buffer_pool.MODEL_BYTES_MIN)
  versions = [filled(pool, 7) for _ in range(5)]
  versions.clear()
  (larger,) = pool.allocate([jax.ShapeDtypeStruct((9000,), np.float32)])
  assert set(larger[:4096]) == {7} and set(larger[4096:]) == {0}
  assert len(pool._mappings) == 2


def test_rounds_reuse_their_memory_and_give_the_same_bits(monkeypatch):
  def play():
    arrays, params = rounds.make_arrays(outer={"momentum": 0.9})
    arrays.initialise(params)
    updates, versions, places = rounds.updates_for(arrays), [], set()

    def only_one_is_held():  # XLA drops its inputs after a result is ready.
      gc.collect(0)
      return sum(x.base() is not None for x in arrays._buffers._mappings) <= 1

    for t in range(1, 7):
      versions.append(arrays.pack(rounds.play_round(arrays, t, updates[:3])))
      processes.wait_for("release of the old version", only_one_is_held, 30)
      places.update(x.memory for x in arrays._buffers._mappings)
    return versions, places

  in_heap, places = play()
  assert not places
  monkeypatch.setattr(buffer_pool, "MODEL_BYTES_MIN", 0)
  mapped, places = play()
  assert mapped == in_heap and len(set(mapped)) == 6
  assert len(places) == 3  # the committed version, and two candidates


def test_a_round_of_several_fragments_reuses_the_pages_of_the_last_one():
  pool = buffer_pool.BufferPool(buffer_pool.MODEL_BYTES_MIN)
  versions = [filled(pool, 7) for _ in range(6)]
  versions.clear()
  for following in (2, 1, 0):
    pool.expect(following)
    versions += pool.allocate([jax.ShapeDtypeStruct((4096,), np.float32)])
  assert all(set(x) == {7} for x in versions)
  assert len(pool._mappings) == 4

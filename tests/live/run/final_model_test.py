"""What the mean of the last weights keeps, and how it is stored."""

import ml_dtypes
import numpy as np
import pytest

from ddiloco.live.run import final_model, packing
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.final import Final
from ddiloco.protocol.messages import Commit, FragmentState
from ddiloco.store.interface import DamagedRun
from tests.sim.small import MemoryStore


@pytest.mark.parametrize("lost", ["", ".copy"])
@pytest.mark.parametrize("how", ["deleted", "damaged"])
def test_either_copy_of_the_record_is_enough(lost, how):
  store, commit = MemoryStore(), Commit("run", 9, 1, "", ())
  final = Final("run", 9, 0, (((0, 1), 1.0),), (), has_peers=False)
  store.put(final.key, messages.encode(final))
  for _ in range(2):  # The copy is written, and later the lost one again.
    assert final_model.find(store, commit, repairs=True) == final
    assert store.get(final.key).value == store.get(f"{final.key}.copy").value
    if how == "deleted":
      store.delete(final.key + lost)
    else:
      store.put(final.key + lost, b"garbage")
    assert final_model.find(store, commit) == final
  for key in final.key, f"{final.key}.copy":
    store.put(key, b"garbage")
  with pytest.raises(DamagedRun, match="final model.*use the last merge"):
    final_model.find(store, commit)


def test_each_fragment_has_its_own_terms():
  store, terms = MemoryStore(), (((0, 1), 3.0), ((1, 1), 1.0))
  for p in range(2):
    for m, value in enumerate([4, 8]):
      data = np.float32(value).tobytes()
      store.put(keys.last_fragment(m, 1, p), packing.pack(data))
  final = Final("run", 9, 0, terms, (), False, ((3.0, 1.0), (0.0, 1.0)))
  commit = Commit("run", 9, 1, "", (FragmentState(8, 1, 4, "", 0, ""),) * 2)
  for _ in range(2):  # The second time, only the means are left.
    data = final_model.read(store, commit, final, 0, {})
    assert np.frombuffer(b"".join(data), "f4").tolist() == [5, 8]
    store.delete_prefix(keys.LAST_WEIGHTS)


def test_the_mean_never_leaves_the_range_of_its_terms():
  rng, store = np.random.default_rng(0), MemoryStore()
  values = np.tile(rng.normal(size=1000).astype("f4"), (7, 1))
  values[:, 500:] = rng.normal(size=(7, 500))
  terms = tuple(((m, 1), rng.uniform(0.1, 9)) for m in range(7))
  for m, own in enumerate(values):
    store.put(keys.last_fragment(m, 1, 0), packing.pack(own.tobytes()))
  final = Final("run", 9, 0, terms, (), has_peers=False)
  data = final_model.read_fragment(store, final, 0, 4000, stores=True)
  mean = np.frombuffer(data, "f4")
  assert (values.min(0) <= mean).all() and (mean <= values.max(0)).all()
  expected = np.average(values, 0, [weight for _, weight in terms])
  np.testing.assert_allclose(mean, expected, rtol=1e-6)
  store.delete_prefix(keys.LAST_WEIGHTS)
  assert final_model.read_fragment(store, final, 0, 4000) == data


@pytest.mark.parametrize(
  "dtype, most", [("f4", 3.4), (ml_dtypes.bfloat16, 1.4)]
)
def test_packing_keeps_every_bit(dtype, most):
  values = np.random.default_rng(0).normal(0, 0.02, 2**20 + 3)
  values[:3] = -0.0, 1e-40, 3e38
  data = values.astype(dtype).astype("<f4").tobytes()
  packed = packing.pack(data)
  assert packing.unpack(packed, len(data)) == data
  assert len(packed) < most * values.size


@pytest.mark.parametrize("size", [0, 4, 12, 2**23])
def test_packed_weights_of_another_size_are_refused(size):
  with pytest.raises(ValueError, match="hold"):
    packing.unpack(packing.pack(bytes(8)), size)


def test_packed_weights_that_are_no_streams_are_refused():
  body = b"nonsense"
  head = wire.frame("weights", (wire.checksum(body), [2] * 4))
  with pytest.raises(ValueError, match="cannot be decompressed"):
    packing.unpack(head + body, 8)

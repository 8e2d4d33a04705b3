"""A merged model gets only the constraints that all recent learners keep."""

import numpy as np
import pytest

from ddiloco.algo import codecs, fragments
from ddiloco.live.run import constraints
from ddiloco.live.run.constraints import Constraint, pack_mask
from ddiloco.protocol.messages import Commit, Conduct, Health
from ddiloco.store.interface import DamagedRun
from tests.sim.small import MemoryStore

VALUES = np.arange(1, 49, dtype="f4").reshape(6, 8)
LAYOUT = fragments.make_layout({"w": VALUES}, 2, "balanced_sub_tensor")
EVEN, THIRDS = pack_mask(VALUES % 2), pack_mask(VALUES % 3)


def constrain(written, *records):
  """Takes the constraints of some starts; returns the model at round 100."""
  store = MemoryStore()
  for start, found in written.items():
    constraints.write(store, start, found)
  commit = Commit("run", 100, 1, "", (), health=Health(learners=records))
  data = {
    p: codecs.to_bytes([VALUES[x.index] for x in LAYOUT.pieces(p)])
    for p in range(2)
  }
  constraints.apply(constraints.read(store, commit, LAYOUT, 10), LAYOUT, data)
  specs = [codecs.f32_specs(LAYOUT.shapes(p)) for p in range(2)]
  pieces = [codecs.unpack(specs[p], data[p]) for p in range(2)]
  return np.asarray(next(iter(fragments.join(LAYOUT, pieces))))


def test_two_learners_get_the_wider_range_and_their_common_zeros():
  written = {
    (0, 1): {"w": Constraint(5, 30, EVEN)},
    (1, 1): {"w": Constraint(None, 40, THIRDS)},
  }
  found = constrain(written, Conduct(0, 100, life=1), Conduct(1, 90, life=1))
  np.testing.assert_array_equal(found, VALUES.clip(max=40) * (VALUES % 6 > 0))


@pytest.mark.parametrize(
  "peer, is_applied",
  [(Conduct(1, 80, life=1), False), (Conduct(1, 79, life=1), True)],
)
def test_a_recent_peer_without_constraints_keeps_its_steps(peer, is_applied):
  written = {(0, 1): {"w": Constraint(mask=EVEN)}}
  found = constrain(written, Conduct(0, 100, life=1), peer)
  expected = VALUES * (VALUES % 2) if is_applied else VALUES
  np.testing.assert_array_equal(found, expected)


def test_the_constraints_of_an_earlier_start_do_not_hold():
  written = {(0, 1): {"w": Constraint(mask=EVEN)}}
  found = constrain(written, Conduct(0, 100, life=2))
  np.testing.assert_array_equal(found, VALUES)


@pytest.mark.parametrize(
  "found, words",
  [
    ({"v": Constraint(0)}, "no parameter 'v'"),
    ({"w": Constraint(mask=pack_mask(VALUES[:2]))}, "have the shape"),
    ({"w": Constraint(mask=b"garbage")}, "cannot be decompressed"),
  ],
)
def test_constraints_of_another_model_are_refused(found, words):
  with pytest.raises(DamagedRun, match=words):
    constrain({(0, 1): found}, Conduct(0, 100, life=1))


def test_a_finding_is_stored_only_if_the_whole_tensor_confirms_it():
  """The samples have missed the largest values, and a zero that moves."""
  store, tensors = MemoryStore(), {"w": VALUES * (VALUES % 2)}
  recorder = constraints.Recorder((0, 1), lambda _: tensors)
  health = Health(learners=(Conduct(0, 100, life=1),))

  def record(mask_number):
    recorder.note_step(store, {"w": constraints.Finding((0, 9), mask_number)})
    recorder.finish(store)
    commit = Commit("run", 100, 1, "", (), health=health)
    return constraints.read(store, commit, LAYOUT, 10)["w"]

  assert record(1) == [Constraint(0, None)]
  assert record(2) == [Constraint(0, None, EVEN)]
  tensors["w"][0, 1] = 1
  assert record(3) == [Constraint(0, None)]

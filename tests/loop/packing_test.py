"""A loop on one device works on chunks, with the same bits as without them."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ddiloco.algo import codecs, packing, partition
from ddiloco.protocol import wire
from ddiloco.protocol.blockages import Cause
from ddiloco.protocol.learner_types import ApplyFragments, Encode
from ddiloco.protocol.messages import Contribution, FragmentState
from tests.algo.arrays import bits, draw
from tests.engine.learner.rounds import Run

pytestmark = pytest.mark.slow
SHAPES = (9, 70), (5, 26), (7,), (128,)
TORCH = pytest.param("torch", marks=[pytest.mark.soak, pytest.mark.torch])


def make_leaves(framework, dtypes):
  pairs = enumerate(zip(draw(SHAPES), dtypes * len(SHAPES), strict=False))
  leaves = {f"w{i}": jax.device_put(x.astype(dtype)) for i, (x, dtype) in pairs}
  if framework == "jax":
    return leaves
  torch = pytest.importorskip("torch")
  from ddiloco.loop.pytorch import TorchModel

  tensors = {k: torch.from_dlpack(x).t().clone().t() for k, x in leaves.items()}
  return TorchModel(tensors).list_leaves(tensors)


@pytest.fixture
def make_run(monkeypatch):
  monkeypatch.setattr(partition, "CHUNK_VALUES_MAX", 128)

  def make(leaves, is_packed=True, **sync):
    with monkeypatch.context() as patch:
      patch.setattr(jax, "device_count", lambda: 1)
      patch.setattr(packing, "is_possible", lambda config: is_packed)
      run = Run(leaves, 2, **sync)
    assert run.compute.trainer.packing.has_chunks == is_packed
    return run

  return make


@pytest.mark.parametrize("framework", ["jax", TORCH])
@pytest.mark.parametrize(
  "dtypes", [["float32"], ["bfloat16"], ["bfloat16", "float32"]], ids=str
)
def test_the_bits_do_not_depend_on_packing(make_run, framework, dtypes):
  runs = [make_run(make_leaves(framework, dtypes), x) for x in (True, False)]
  for _ in range(5):
    for run in runs:
      run.play(rounds=1)
    assert bits(runs[0].compute.leaves) == bits(runs[1].compute.leaves)


@pytest.mark.parametrize("framework", ["jax", TORCH])
def test_a_full_version_is_checked_and_applied(make_run, framework):
  run = make_run(make_leaves(framework, ["float32"]))
  learner, version = run.learner, draw(run.learner.shapes(0), 5)
  data = codecs.to_bytes(version)
  packed = run.compute.trainer.packing.pack(0, version)
  learner.place(1, 0, FragmentState(1, 1, 0, wire.checksum(data), 0, ""), data)
  assert learner.held(0) is not None
  learner.apply(ApplyFragments(1, (0,), keeps=True))
  names = [f"w{x.tensor}" for x in learner.layout.pieces(0)]
  assert bits(run.learner.anchors[0]) == bits(packed)
  for name, values in zip(names, version, strict=True):
    # PyTorch's leaves get the difference added, which is rounded.
    error = 4 * np.finfo("f4").eps * (framework == "torch")
    np.testing.assert_allclose(run.compute.leaves[name], values, 0, error)
  learner.hold([])  # The next version is checked again.
  learner.place(3, 0, FragmentState(3, 1, 0, wire.checksum(b""), 0, ""), data)
  assert learner.held(0) is None


def test_a_tensor_that_is_not_finite_is_named(make_run):
  run = make_run(make_leaves("jax", ["float32"]))
  run.compute.leaves["w1"] = run.compute.leaves["w1"].at[4, 25].set(jnp.nan)
  due = tuple(Contribution(p, 0, 1, 1) for p in range(2))
  encoded = run.learner.encode(Encode(1, 1, due, 0, 0, 1, 1))
  assert run.learner.norms(encoded) is None
  assert run.learner.find_suspects(encoded, Cause.VALUES).names == "'w1'"


def test_several_devices_are_not_packed():
  run = Run({"w": jax.device_put(np.ones((4, 48), "f4"))})
  assert [x.shape for x in run.learner.anchors[0]] == [(4, 48)]

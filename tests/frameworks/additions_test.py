"""A PyTorch loop only copies and adds, and each step is still merged once."""

import threading

import jax
import numpy as np
import pytest

from ddiloco.algo import partition
from ddiloco.engine.learner import kernels
from ddiloco.engine.learner.fragment_state import get_origin
from ddiloco.protocol.learner_types import ApplyFragments, Encode
from ddiloco.protocol.messages import Contribution
from tests.algo.arrays import bits, draw
from tests.engine.learner.rounds import Run

pytestmark = [pytest.mark.soak, pytest.mark.torch]
torch = pytest.importorskip("torch")
pytorch = pytest.importorskip("ddiloco.loop.pytorch")
FakeCuda = pytest.importorskip("tests.frameworks.fake_cuda").FakeCuda

SHAPES = (9, 70), (5, 26), (7,), (), (128,)
TYPES = pytest.mark.parametrize(
  "dtypes",
  [["float32"], ["bfloat16"], ["float16", "float32"], ["float64"]],
  ids=str,
)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
  monkeypatch.setattr(partition, "CHUNK_VALUES_MAX", 128)


def make_run(dtypes, devices=("cpu",), **sync):
  tensors = {}
  for i, values in enumerate(draw(SHAPES)):
    dtype = getattr(torch, dtypes[i % len(dtypes)])
    own = torch.tensor(np.asarray(values)).to(devices[i % len(devices)], dtype)
    tensors[f"w{i}"] = own.t().contiguous().t()  # It is not contiguous.
  model = pytorch.TorchModel(tensors)
  run = Run(model.list_leaves(tensors), **sync)
  run.model = model
  return run


def flatten(arrays):
  return np.concatenate([np.asarray(x, np.float64).ravel() for x in arrays])


def read(run):
  """Returns the parameters, their origin and their anchors."""
  trainer, (fragment,) = run.compute.trainer, run.learner._fragments
  leaves = trainer.read()
  origin = get_origin(fragment, 0, trainer, leaves)
  own = trainer.take_narrow(0, leaves)
  return flatten(own), flatten(origin), flatten(fragment.anchors)


def decode(run, payload):
  shapes = run.compute.trainer.packing.shapes(0)
  return flatten(run.compute.model.codec.decode(payload, shapes))


def check_applied(run, before, sent, dtype):
  (own, origin, _), (new, new_origin, version) = before, read(run)
  work = own - origin + sent
  np.testing.assert_allclose(new - new_origin, work, rtol=0, atol=1e-6)
  error = torch.finfo(getattr(torch, dtype)).eps * (abs(own) + abs(new))
  assert (abs(new - (version + work)) <= error + 1e-6).all()


@TYPES
def test_exactly_the_work_that_was_not_merged_is_kept(dtypes):
  run = make_run(dtypes)
  for _ in range(5):
    sent = decode(run, run.exchange())
    run.train()  # after the change has been computed
    before = read(run)
    run.apply()
    assert sent.any()
    check_applied(run, before, sent, dtypes[0])


@TYPES
def test_a_change_is_computed_again_if_another_version_came_between(dtypes):
  run = make_run(dtypes)
  sent = decode(run, run.exchange())
  run.round, (fragment,) = 2, run.learner._fragments
  run.learner.receive(2, 0, draw(run.learner.shapes(0), 7))
  for t in 1, 2:
    before = read(run)
    run.learner.apply(ApplyFragments(t, (0,), keeps=True))
    check_applied(run, before, sent * (t == 1), dtypes[0])
  assert not fragment.downloads


@TYPES
def test_the_training_thread_runs_no_program(dtypes, monkeypatch):
  run, threads = make_run(dtypes), []
  run.exchange()
  for name in "encoder", "change_finder", "rebaser", "origin_finder":

    def make(*args, make=getattr(kernels, name), **kwargs):  # noqa: B008
      threads.append(threading.current_thread())
      return make(*args, **kwargs)

    monkeypatch.setattr(kernels, name, make)
  run.apply()
  run.learner.part(start_update(run))
  assert threads and threading.current_thread() not in threads


def start_update(run):
  due = (Contribution(0, 0, 1, 1),)
  return run.learner.encode(Encode(run.round + 1, 1, due, 0, 0, 1, 1))


def test_an_update_is_of_its_boundary_however_late_it_is_encoded():
  late, prompt = make_run(["bfloat16"]), make_run(["bfloat16"])
  for run in late, prompt:
    run.exchange()
  expected = prompt.learner.part(start_update(prompt))
  gate = threading.Event()
  late.learner._worker.submit(gate.wait)
  encoded = start_update(late)
  late.train()
  late.apply()
  assert not encoded.payloads
  gate.set()
  assert late.learner.part(encoded) == expected


def test_an_error_of_the_worker_reaches_the_upload(monkeypatch):
  run = make_run(["float32"])
  monkeypatch.setattr(kernels, "encoder", lambda *args, **kwargs: 1 / 0)
  encoded = start_update(run)
  with pytest.raises(ZeroDivisionError):
    jax.block_until_ready(encoded)


@TYPES
@pytest.mark.parametrize(
  "devices", [["cuda"], ["cuda:0", "cuda:1", "cpu"]], ids=str
)
def test_cuda_gets_the_same_bits_without_waiting(dtypes, devices):
  def play(run, gpu=None):
    run.compute.turn.bounds = {"w0": (-9.0, 9.0), "w1": (None, 0.1)}
    for _ in range(3):
      run.exchange()
      run.compute.trainer._stepped = {}  # as after a step
      if gpu:
        gpu.begin_step()
      run.apply()
      encoded = start_update(run)
      assert not gpu or (gpu.kernels and not gpu.blocked)
      yield run.learner.part(encoded), bits(run.compute.leaves)

  expected = list(play(make_run(dtypes)))
  with FakeCuda() as gpu:
    assert list(play(make_run(dtypes, devices), gpu)) == expected


def test_a_boundary_in_another_thread_uses_the_stream_of_the_loop():
  with FakeCuda(), torch.cuda.stream(torch.cuda.Stream()):
    run = make_run(["bfloat16"], ["cuda"])
    for keeps in True, False:
      run.exchange()
      for leaf in run.compute.leaves.values():
        leaf.tensor.mul_(0.5)
      run.model.finish_step(None)
      command = ApplyFragments(run.round, (0,), keeps=keeps)
      thread = threading.Thread(target=run.learner.apply, args=[command])
      thread.start()
      thread.join()
      assert not run.learner._fragments[0].downloads

"""A PyTorch loop on CUDA waits only for the step before the one it hands in.

These tests run on `FakeCuda`, so they show nothing about a real GPU's timing.
"""

import copy
import importlib
import time
import types

import numpy as np
import pytest

import ddiloco
from ddiloco.loop import keeper, timing
from ddiloco.loop.masters import MasterCheck
from ddiloco.loop.observers import LoopStep
from tests.frameworks import copies_test
from tests.frameworks.common import SETTINGS
from tests.live.processes import DEADLINE_S

torch = pytest.importorskip("torch")
FakeCuda = importlib.import_module("tests.frameworks.fake_cuda").FakeCuda
TorchModel = importlib.import_module("ddiloco.loop.pytorch").TorchModel
nn = torch.nn
pytestmark = pytest.mark.torch
FIRST_STEPS = 5


@pytest.fixture(name="gpu")
def gpu_fixture():
  with FakeCuda() as gpu:
    yield gpu


def make_model(dtype=torch.float32):
  """Has a frozen layer, tied weights, buffers, and weights that are equal."""
  torch.manual_seed(0)
  layers = [nn.Linear(8, 8) for _ in range(4)]
  layers[0].requires_grad_(False)
  layers[2].weight = layers[1].weight
  norms = nn.BatchNorm1d(8), nn.LayerNorm(8)
  return nn.Sequential(*layers[:2], *norms, *layers[2:]).to(dtype).cuda()


def make_masters(weights, rate):
  """They are in the weights' order. Correcting a wrong guess waits once."""
  return copies_test.SeparateMasters(weights[::-1], rate)


def take_step(model, optimizer):
  model.zero_grad()
  x = torch.randn(16, 8, device="cuda").to(model[0].weight.dtype)
  loss = (model(x) - x).float().square().mean()
  loss.backward()
  optimizer.step()
  return loss


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize(
  "kind, dtype",
  [
    (torch.optim.AdamW, torch.float32),
    (torch.optim.AdamW, torch.bfloat16),
    (make_masters, torch.bfloat16),
  ],
)
def test_no_call_in_a_step_would_block(tmp_path, gpu, kind, dtype):
  model, blocked, steps = make_model(dtype), set(), 0
  optimizer = kind([x for x in model.parameters() if x.requires_grad], 1e-3)
  sync = {"num_fragments": 2, "interval_steps": 4}
  deadline_s = time.monotonic() + DEADLINE_S
  with ddiloco.join(tmp_path, model, learner=0, sync=sync) as island:
    while island.round < 24 or steps < 70:
      assert time.monotonic() < deadline_s
      gpu.begin_step()
      loss = take_step(model, optimizer)
      island.step(model, 16, {"loss": loss, "grad_norm": loss.sqrt()})
      steps += 1
      blocked.update(gpu.blocked if steps > FIRST_STEPS else ())
  assert not sorted(blocked)
  assert all(x.isfinite().all() for x in model.parameters())


def test_a_loop_waits_for_the_previous_step_and_gets_its_loss(gpu):
  tensors = {"a": torch.ones(2, device="cuda:1"), "b": torch.ones(2)}
  tensors["c"] = torch.ones(2, device="cuda:3")
  model, means = TorchModel(tensors), []
  pace = timing.DispatchLimiter(lambda x: x.block_until_ready())
  model.list_leaves(tensors)
  for step in range(1, 10):
    gpu.begin_step()
    loss = {"loss": step * tensors["a"], "rate": torch.tensor(step)}
    loss |= {"rare": -tensors["c"]} if step == 7 else {}
    loss, marker = model.finish_step(loss)
    previous = pace.marker
    means.append(pace.step(marker, timing.metrics_of(loss)))
    assert bool(gpu.blocked) == marker.is_ready() == (step <= FIRST_STEPS)
    assert previous is None or previous.is_ready()
  assert [x["loss"] for x in means] == [1, 2, 3, 4, 5, 5, 6, 7, 8]
  assert [x["rate"] for x in means] == list(range(1, 10))
  assert [x.get("rare") for x in means[6:]] == [None, -1, None]
  assert {x.device.index for x in gpu.finished} == {1, 3}


def test_on_a_cpu_nothing_is_late():
  model = TorchModel(tensors := [torch.ones(2)])
  model.list_leaves(tensors)
  assert model.finish_step(torch.tensor([1.0, 2.0])) == (1.5, None)


def test_sizes_and_samples_keep_the_values_of_their_step(gpu):
  model = nn.Linear(8, 4).cuda()
  joined, adam = TorchModel(model), torch.optim.Adam(model.parameters())
  leaf = joined.list_leaves(model)["bias"]
  joined.watch(is_new=True)
  model.bias.grad = torch.full([4], 2.0, device="cuda")
  adam.step()
  expected = model.bias.tolist()
  gpu.begin_step()
  sizes, sample = leaf.measure_sizes((), None), leaf.sample(())
  adam.step()
  joined.stop_watching()
  assert not (gpu.blocked or sizes.is_ready())
  assert np.asarray(sizes).tolist() == [4, 4, 4, 4, 16]
  assert np.asarray(sample).tolist() == expected


def test_the_kernels_of_a_step_do_not_grow_with_equal_layers(gpu):
  def count(layers):
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(layers))).cuda()
    joined, adam = TorchModel(model), torch.optim.Adam(model.parameters())
    for x in model.parameters():
      x.grad = torch.ones_like(x)
    leaves = list(joined.list_leaves(model).values())
    joined.watch(is_new=True)
    joined.stop_watching()
    joined._copies.note(adam)
    gpu.begin_step()
    joined._copies.measure(adam)  # The first step measures all weights.
    joined.finish_step(None)
    joined.sample(leaves, is_listed=True)
    return gpu.kernels

  assert count(20) == count(200) < 40


def test_equal_weights_find_their_masters_late_if_the_order_is_wrong(gpu):
  weights = {x: torch.ones(8, device="cuda").bfloat16() for x in "abcd"}
  masters = {path: x.float() for path, x in weights.items()}
  sgd = torch.optim.SGD([masters[x] for x in "bacd"])
  model, blocked = TorchModel(weights), []
  model.list_leaves(weights)
  model.watch(is_new=True)
  for step in range(30):
    gpu.begin_step()
    sgd.step()
    if path := {10: "c", 20: "a"}.get(step):
      weights[path].copy_(masters[path].add_(step))
    model.finish_step(None)
    blocked += [step] * bool(gpu.blocked)
  model.stop_watching()
  assert blocked[:-1] == [0, 1, 2, 3] and 22 <= blocked[-1] <= 24
  assert model._copies.list_copies("a")[0] is masters["a"]
  assert model._copies.list_copies("c")[0] is masters["c"]


def test_a_stale_master_is_noticed_two_steps_late(gpu):
  master = torch.randn(64, device="cuda")
  weights = {"w": master.bfloat16()}
  leaves = TorchModel(weights).list_leaves(weights)
  check = MasterCheck(leaves)
  check.note_join(leaves)
  with pytest.raises(RuntimeError, match="its own copy"):
    for step in range(20):
      assert step < 2 or not gpu.blocked
      gpu.begin_step()
      weights["w"].copy_(master.add_(1e-3))
      check.before_step(LoopStep(leaves))
      if step == 7:
        weights["w"] += 1
        leaves["w"].writes += 1
      check.after_step(LoopStep(leaves))
  assert step == 10


@pytest.mark.live
@pytest.mark.slow
def test_a_buffer_that_changes_late_is_stored_without_a_wait(
  tmp_path, gpu, monkeypatch
):
  stored, put = [], keeper.BufferKeeper._put

  def note(own, exchange, t, trained, arrays):
    stored.extend(np.asarray(x).tolist() for x in arrays.values())
    put(own, exchange, t, trained, arrays)

  monkeypatch.setattr(keeper.BufferKeeper, "_put", note)
  model = nn.Linear(8, 8)
  model.register_buffer("count", torch.zeros(()))
  other = copy.deepcopy(model)
  with ddiloco.join(tmp_path, model.cuda(), **SETTINGS) as island:
    for step in range(1, 21):
      gpu.begin_step()
      model.count.fill_(step * (step > 10))
      island.step(model, 1)
      island._role._keeper.finish()
      own = [x for x in gpu.blocked if "keeper" in x or "torch_tensors" in x]
      assert step <= FIRST_STEPS or not (own or "torch_dev" in str(gpu.blocked))
  assert stored == [18, 20]
  assert ddiloco.load_params(tmp_path, like=other).count == 20


@pytest.mark.parametrize("ranks", [1, 2])
def test_the_callback_reads_the_tokens_of_the_previous_step(
  gpu, monkeypatch, ranks
):
  monkeypatch.setattr(torch.distributed, "all_reduce", lambda x: x.mul_(ranks))
  args = types.SimpleNamespace(world_size=ranks, device=torch.device("cuda"))
  meter = ddiloco.transformers.StepMeter(nn.Identity(), args)
  meter._step = lambda *_: torch.ones((), device="cuda")
  counts = []
  for step in range(1, 5):
    gpu.begin_step()
    meter._run(None, {"attention_mask": torch.ones(1, step, device="cuda")})
    meter._run(None, {"input_ids": torch.ones(10)})
    tokens, metrics = meter.take_step()
    assert bool(gpu.blocked) == (step == 1)
    assert metrics["loss"].item() == 2
    counts.append(tokens / ranks)
  assert counts == [11, 11, 12, 13]

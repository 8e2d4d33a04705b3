"""Merges reach the copies of weights that PyTorch's optimizers step."""

import copy
import time

import numpy as np
import pytest

import ddiloco
from tests.frameworks.common import SETTINGS

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.torch


def make_model(seed=0, dtype=torch.bfloat16):
  """The norms' weights are equal, and small steps leave them so."""
  torch.manual_seed(seed)
  layers = nn.Linear(8, 8), nn.LayerNorm(8), nn.Linear(8, 8), nn.LayerNorm(8)
  return nn.Sequential(*layers).to(dtype)


def flatten(model):
  return torch.cat([x.detach().ravel() for x in model.parameters()]).float()


class SeparateMasters:
  """Steps copies in float32, which it lists in another order."""

  def __init__(self, weights, rate):
    self.pairs = [(x, x.detach().float().clone()) for x in weights][::-1]
    self.inner = torch.optim.SGD([master for _, master in self.pairs], rate)

  def step(self):
    for x, master in self.pairs:
      master.grad = x.grad.float()
    self.inner.step()
    for x, master in self.pairs:
      x.data.copy_(master)


class StateMasters(torch.optim.Optimizer):
  """Has its masters in its state, beside a moment that equals a zero bias."""

  def __init__(self, weights, rate):
    super().__init__(weights, {"lr": rate})
    for x in self.param_groups[0]["params"]:
      master = x.detach().float().clone()
      self.state[x] = {"master": master, "moment": torch.zeros_like(master)}

  def step(self):
    for x, state in self.state.items():
      assert not state["moment"].any()
      x.data.copy_(state["master"].sub_(x.grad, alpha=self.defaults["lr"]))


class ScheduleFree(torch.optim.Optimizer):
  """Schedule-free SGD; the weights lie between `z` and its average."""

  def __init__(self, weights, rate):
    super().__init__(weights, {"lr": rate})
    self.steps = 0
    for x in self.param_groups[0]["params"]:
      self.state[x] = {"z": x.detach().clone()}

  @torch.no_grad()
  def step(self):
    self.steps += 1
    for y, state in self.state.items():
      x = (y - 0.1 * (z := state["z"])) / 0.9
      z.sub_(y.grad, alpha=self.defaults["lr"])
      y.copy_(x.lerp(z, 1 / self.steps).lerp(z, 0.1))


KINDS = pytest.mark.parametrize(
  "kind, dtype",
  [
    (SeparateMasters, torch.bfloat16),
    (SeparateMasters, torch.float32),
    (StateMasters, torch.bfloat16),
    (ScheduleFree, torch.float32),
  ],
)


def take_step(model, optimizer, column=slice(None)):
  model.zero_grad()
  x = torch.randn(64, 8).to(next(model.parameters()).dtype)
  errors = (model(x) - x).float().square().mean(0)
  errors[column].mean().backward()
  optimizer.step()
  return errors.detach()


class Joined:
  """A model as an island treats it, without a run."""

  def __init__(self, model, run=None, is_new=False):
    from ddiloco.loop.pytorch import TorchModel

    self.model = TorchModel(model)
    self.leaves = self.model.list_leaves(model)
    weights = (run or copy.deepcopy(model)).parameters()
    for leaf, x in zip(self.leaves.values(), weights, strict=True):
      leaf.assign(x.detach().float().numpy())
    self.model.watch(is_new=is_new)

  def step(self, optimizer):
    take_step(self.model.params, optimizer)
    self.model.finish_step(None)
    return self.model.undo_restore(is_replaced=True)


def make_run(dtype):
  run = make_model(1, dtype)
  for x in run.parameters():
    x.data.normal_()
  return run


@KINDS
def test_a_merge_stays(kind, dtype):
  model = make_model(0, dtype)
  optimizer, joined = kind(model.parameters(), 1e-3), Joined(model)
  joined.step(optimizer)
  for leaf in joined.leaves.values():
    index = (slice(2, 6),)
    leaf.merge(index, leaf.read(index) + 1)
  merged = flatten(model)
  for _ in range(5):
    joined.step(optimizer)
  torch.testing.assert_close(flatten(model), merged, rtol=0, atol=0.05)


@KINDS
@pytest.mark.parametrize("is_new", [False, True])
def test_copies_from_before_the_join_take_the_runs_weights(kind, dtype, is_new):
  model, run = make_model(0, dtype), make_run(dtype)
  optimizer, joined = kind(model.parameters(), 1e-3), Joined(model, run, is_new)
  for _ in range(4):
    joined.step(optimizer)
    torch.testing.assert_close(flatten(model), flatten(run), rtol=0, atol=0.05)


def test_a_twin_of_the_model_is_left_alone():
  model, twin = make_model(), make_model()
  optimizers = [torch.optim.SGD(x.parameters(), 0.0) for x in (model, twin)]
  joined = Joined(model)
  take_step(twin, optimizers[1])
  joined.step(optimizers[0])
  for leaf in joined.leaves.values():
    leaf.merge((), leaf.read(()) + 1)
  assert flatten(twin).equal(flatten(make_model()))


@pytest.mark.parametrize("share", ["all", "one bias"])
def test_a_restore_after_the_join_never_reaches_the_run(share):
  model, run = make_model(), make_run(torch.bfloat16)
  optimizer, joined = torch.optim.SGD(model.parameters(), 0), Joined(model, run)
  state = make_model(2).state_dict()
  state = state if share == "all" else {"0.bias": state["0.bias"]}
  model.load_state_dict(state, strict=False)
  assert [joined.step(optimizer) for _ in range(3)] == [True, False, False]
  assert flatten(model).equal(flatten(run))


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_step_without_gradients_counts_unless_it_may_undo_a_join(is_replaced):
  model = make_model()
  joined = Joined(model)
  model.load_state_dict(make_model(2).state_dict())
  assert joined.model.undo_restore(is_replaced=is_replaced) == is_replaced
  assert flatten(model).equal(flatten(make_model(0 if is_replaced else 2)))


class FlatMasters:
  """Steps one vector in float32, which the merges do not reach."""

  def __init__(self, weights, rate):
    self.weights = list(weights)
    self.master = nn.utils.parameters_to_vector(self.weights).detach().float()
    self.inner = torch.optim.SGD([self.master], rate)

  def step(self):
    self.master.grad = torch.cat([x.grad.ravel() for x in self.weights]).float()
    self.inner.step()
    parts = self.master.split([x.numel() for x in self.weights])
    for x, part in zip(self.weights, parts, strict=True):
      x.data.copy_(part.view_as(x))


@pytest.mark.parametrize(
  "kind", [torch.optim.Adam, SeparateMasters, StateMasters, FlatMasters]
)
def test_only_a_copy_that_merges_miss_is_stale(kind):
  model = make_model()
  optimizer, joined = kind(model.parameters(), 1e-3), Joined(model)
  joined.step(optimizer)
  assert joined.leaves["2/weight"].has_stale_copy() == (kind is FlatMasters)


def test_a_master_outside_any_optimizer_is_stale_but_a_cast_is_not():
  model = make_model(7)
  leaf = Joined(model).leaves["2/weight"]
  master = model[2].weight.detach().float()
  assert not leaf.has_stale_copy()
  master *= 1 + 1e-4  # It still rounds to the weight.
  assert leaf.has_stale_copy()


def test_float64_steps_add_up_and_a_bound_reaches_the_masters():
  from ddiloco.loop import mending

  model = nn.Linear(2, 1, bias=False, dtype=torch.float64)
  model.weight.data.fill_(1e5)
  (leaf,) = Joined(model).leaves.values()
  for _ in range(12):
    model.weight.data += 0.0015
    leaf.merge((), leaf.read(()))
  np.testing.assert_allclose(model.weight.detach(), 1e5 + 0.018, rtol=1e-14)

  model = make_model()
  optimizer, joined = SeparateMasters(model.parameters(), 0), Joined(model)
  joined.step(optimizer)
  leaf = joined.leaves["0/weight"]
  mend = mending.keep_range_in_place(leaf, [()], (0, 0.5))
  leaf.merge((), 9 * leaf.read(()))
  mend(leaf)
  joined.step(optimizer)
  assert abs(model[0].weight.max() - 0.5) < 0.01 and model[0].weight.min() < -1


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize(
  "kind, dtype",
  [(SeparateMasters, torch.bfloat16), (ScheduleFree, torch.float32)],
)
@pytest.mark.ci_cases("SeparateMasters-dtype0")
def test_learners_with_copies_learn_from_each_other(tmp_path, kind, dtype):
  """Each trains four outputs, so only merges can improve the others."""
  torch.manual_seed(0)
  models = [nn.Linear(8, 8).to(dtype) for _ in range(2)]
  optimizers = [kind(x.parameters(), 0.3) for x in models]
  halves = slice(0, 4), slice(4, 8)
  with (
    ddiloco.join(tmp_path, models[0], **SETTINGS) as first,
    ddiloco.join(tmp_path, models[1], syncer=False) as second,
  ):
    while first.round < 150:
      time.sleep(0.01)
      errors = []
      for m, island in enumerate((first, second)):
        errors.append(take_step(models[m], optimizers[m], halves[m]))
        island.step(models[m], 64)
  assert max(x.max() for x in errors) < 0.01


@pytest.mark.live
@pytest.mark.slow
def test_flat_masters_raise_before_they_undo_the_join(tmp_path):
  models = make_model(), make_model(1)
  optimizer = FlatMasters(models[1].parameters(), 1e-3)
  with ddiloco.join(tmp_path, models[0], **SETTINGS):
    joined = ddiloco.join(tmp_path, models[1], syncer=False)
    with pytest.raises(RuntimeError, match="its own copy"), joined as island:
      take_step(models[1], optimizer)
      island.step(models[1], 64)
  stored = ddiloco.load_params(tmp_path, like=make_model(2))
  assert flatten(stored).equal(flatten(make_model()))

"""A PyTorch loop's updates carry the sizes of its gradients."""

import importlib
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import jax
import numpy as np
import pytest

import ddiloco
from ddiloco.algo import importance
from ddiloco.algo.fragments import make_layout
from ddiloco.engine.arrays import size_bytes
from ddiloco.engine.learner.encoding import UpdateEncoder
from ddiloco.loop import gradient_sizes
from tests.frameworks.common import pause
from tests.live import processes
from tests.loop import sent_sizes
from tests.loop.gradient_sizes_test import ADAPTIVE
from tests.loop.sent_sizes import SETTINGS, has_sizes

torch = pytest.importorskip("torch")
transformers = importlib.import_module("transformers")
pytorch = importlib.import_module("ddiloco.loop.pytorch")
torch_moments = importlib.import_module("ddiloco.loop.torch_moments")
optim = torch.optim
pytestmark = pytest.mark.torch
ZERO = "tests.frameworks.zero_loop"
SHAPES = {"matrix": (24, 6), "stack": (3, 4, 5), "vector": (7,), "scalar": ()}


class Quantized(optim.Optimizer):
  """RMSprop, whose state has bytes under names of its own."""

  def __init__(self, weights, lr=0.02):
    super().__init__(weights, {"lr": lr})

  @torch.no_grad()
  def step(self):
    for x in self.param_groups[0]["params"]:
      state = self.state[x]
      size = 2.0 ** (state["codes"] / 4) if state else x.grad.abs()
      size = (0.8 * size**2 + 0.2 * x.grad**2).sqrt() + 1e-9
      state["codes"] = (4 * size.log2()).round().to(torch.int8)
      x -= self.param_groups[0]["lr"] * x.grad.div_(size)


class Wrapper(optim.Optimizer):
  """Steps only the first weight, as a rank of ZeRO steps its part."""

  def __init__(self, weights, kind):
    super().__init__(weights, {})
    self.inner = kind(weights[:1])

  def step(self):
    self.inner.step()


def make_weights(dtype=torch.float32):
  """Returns weights whose gradients' squares are products of two factors."""
  torch.manual_seed(0)
  weights = {}
  for path, shape in SHAPES.items():
    weights[path] = torch.nn.Parameter(torch.randn(shape).to(dtype))
    grad = torch.randn(shape)
    if len(shape) > 1:
      grad = grad[..., :1] * grad[..., :1, :]
    weights[path].grad = grad.to(dtype)
  return weights


def measure(weights, step, steps=1):
  """Returns the layout, and each fragment's sizes after a step."""
  model = pytorch.TorchModel(weights)
  leaves = model.list_leaves(weights)
  arrays = {path: leaf.read(()) for path, leaf in leaves.items()}
  layout = make_layout(arrays, 3, "balanced_sub_tensor")
  sizes = gradient_sizes.GradientSizes(ADAPTIVE, layout, True)
  tensors = [leaves[x.path] for x in layout.tensors]
  model.watch(is_new=True)
  try:
    assert sizes.measure(0, tensors) is None
    for _ in range(steps):
      step()
      model.finish_step(None)
  finally:
    model.stop_watching()
  return layout, jax.device_get([sizes.measure(p, tensors) for p in range(3)])


def check(weights, step, paths=SHAPES, times=1.0, steps=1):
  grads = {path: weights[path].grad.to_dense().float() for path in paths}
  squares = {path: times * x.square() for path, x in grads.items()}
  layout, vectors = measure(weights, step, steps)
  assert any(x.axis is not None for x in layout.pieces(0))
  for p, vector in enumerate(vectors):
    assert has_sizes(layout, p, vector, squares)


@pytest.mark.parametrize(
  "make",
  [
    optim.AdamW,
    optim.Adafactor,
    optim.Rprop,
    transformers.Adafactor,
    Quantized,
  ],
)
def test_each_optimizer_gives_its_squares(make):
  weights = make_weights()
  check(weights, make(list(weights.values())).step)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_narrow_gradients_do_not_overflow(dtype):
  weights = make_weights(dtype)
  for x in weights.values():
    x.grad *= 4096  # as a GradScaler does
  check(weights, optim.Adam(weights.values()).step)


def test_muon_beside_adam_and_a_weight_without_an_optimizer():
  weights = make_weights()
  muon = optim.Muon([weights["matrix"]])
  adam = optim.Adam([weights["stack"], weights["vector"]])
  paths = "matrix", "stack", "vector"
  check(weights, lambda: (muon.step(), adam.step()), paths)


def test_a_tied_weight_counts_once_and_a_sparse_gradient_counts():
  weights = make_weights()
  for x in weights["matrix"], weights["stack"], weights["vector"]:
    x.grad = x.grad.to_sparse()
  sparse = optim.SparseAdam([x for x in weights.values() if x.ndim])
  tied = weights | {"with_tie": weights["matrix"]}
  check(tied, sparse.step, ("matrix", "stack", "vector"))


@pytest.mark.parametrize("by_keyword", [False, True])
def test_the_gradients_of_a_closure_are_measured(by_keyword):
  weights = make_weights()
  adam, grads = optim.Adam(weights.values()), [x.grad for x in weights.values()]

  def closure():
    for x, grad in zip(weights.values(), grads, strict=True):
      x.grad = grad

  def step():
    adam.zero_grad()
    adam.step(closure=closure) if by_keyword else adam.step(closure)
    adam.zero_grad()

  check(weights, step)


def test_a_step_that_overflows_leaves_the_sizes_finite():
  weights = make_weights()
  adam = optim.Adam(weights.values(), fused=True)

  def step():
    adam.step()
    for x in weights.values():
      x.grad.fill_(torch.inf)
    adam.step()

  check(weights, step, times=torch_moments._DECAY)


def test_the_gradients_of_master_weights_belong_to_their_weights():
  weights = make_weights(torch.bfloat16)
  pairs = [(x, x.detach().float()) for x in weights.values()]
  adam = optim.Adam([master for _, master in pairs])

  def step():
    for x, master in pairs:
      master.grad = x.grad.float()
    adam.step()
    for x, master in pairs:
      x.data.copy_(master)

  check(weights, step, steps=2)  # The first one shows which they are.


def test_a_wrapper_gives_the_sizes_of_all_weights_unless_it_wraps_sgd():
  weights = make_weights()
  adam = Wrapper(list(weights.values()), optim.Adam)
  assert all((x >= 0).all() for x in measure(weights, adam.step)[1])
  sgd = Wrapper(list(weights.values()), optim.SGD)
  assert measure(weights, sgd.step)[1] == [None] * 3


@pytest.mark.parametrize("kind", [optim.SGD, optim.ASGD])
def test_sgd_gives_nothing(kind):
  weights = make_weights()
  assert measure(weights, kind(weights.values()).step)[1] == [None] * 3


def test_no_rare_row_is_missed_and_many_weights_cost_little(monkeypatch):
  weights = {f"layer{i}": torch.zeros(4, 4) for i in range(320)}
  weights["table"] = torch.zeros(40, 4)
  adam, model = optim.Adam(weights.values()), pytorch.TorchModel(weights)
  leaves = model.list_leaves(weights)
  add = mock.Mock(wraps=torch_moments._sum_squares)
  monkeypatch.setattr(torch_moments, "_sum_squares", add)
  model.watch(is_new=True)
  for row in range(40):
    for x in weights.values():
      x.grad = torch.ones(4, 4) if len(x) == 4 else torch.zeros(40, 4)
    weights["table"].grad[row] = 1
    adam.step()
  model.stop_watching()
  sizes = [np.asarray(x.measure_sizes((), None)) for x in leaves.values()]
  assert all((x > 0).all() for x in sizes)
  assert add.call_count < 2 * 40
  measured = sum(len(x.args[0]) for x in add.call_args_list)
  assert measured == 40 + 320 * sum(map(torch_moments.is_sampled, range(40)))


def test_equal_tables_are_measured_in_every_step_unless_there_are_longer_ones():
  tables = {f"table{i}": (100, 4) for i in range(40)}
  assert len(torch_moments.list_longest(tables)) == 32
  assert torch_moments.list_longest(tables | {"head": (4, 200)}) == ["head"]
  assert torch_moments.list_longest({"a": (), "b": (3,)}) == ["b", "a"]


@pytest.mark.parametrize("shape", [(), (5,), (6, 3), (400, 300), (600, 500)])
def test_weights_that_are_measured_together_keep_their_own_averages(shape):
  """Each has a gradient in other steps, as experts have."""
  together, alone = torch_moments.Averages(), torch_moments.Averages()
  for paths in "abc", "abc", "ab", "bc", "cba", "d", "abcd":
    gradients = {path: torch.randn(shape) for path in paths}
    together.add(gradients)
    for path, gradient in gradients.items():
      alone.add({path: gradient})
    tables = {id(x.table): x.table for x in together._rows.values()}
    assert sum(map(len, tables.values())) == len(together._rows)
  for path in "abcd":
    torch.testing.assert_close(
      *(x.find(path).arrays for x in (together, alone))
    )


@pytest.mark.parametrize("period", range(1, 17))
def test_an_eighth_of_the_steps_of_each_alternating_task_is_measured(period):
  steps = range(100, 100 + 400 * period)
  measured = np.array([torch_moments.is_sampled(x) for x in steps])
  shares = measured.reshape(-1, period).mean(0)
  np.testing.assert_allclose(shares, 1 / 8, atol=0.02)


@pytest.mark.parametrize(
  "shape, index",
  [
    ((6, 5, 4), np.s_[:, :1]),
    ((6, 5, 4), np.s_[:, :, 1:3]),
    ((24, 6), np.s_[3:5,]),
    ((24, 6), np.s_[:, 2:3]),
    ((9,), np.s_[2:6,]),
    ((2100, 8, 64), np.s_[:30,]),  # Only a large tensor's rows span two axes.
  ],
)
def test_a_piece_has_its_part_of_the_sizes(shape, index):
  grad = torch.ones(shape)
  for axis, n in enumerate(shape):
    grad *= torch.rand(n).reshape(n, *[1] * (len(shape) - axis - 1)) + 0.1
  (averages := torch_moments.Averages()).add({"w": grad})
  found = torch_moments.measure(averages.find("w"), shape, index)
  averages.add({"w": grad})  # It is read later, in another thread.
  expected = size_bytes.join([importance.measure(grad.square().numpy()[index])])
  np.testing.assert_allclose(
    *map(np.float32, (np.asarray(found), expected)), 0.02, strict=True
  )


class History(list):
  """The average of a module's squared gradients, after each step."""

  def __init__(self, model):
    self.model, self.sums = model, {}

  def note(self):
    for name, x in self.model.named_parameters():
      path = name.replace(".", "/")
      old = self.sums.get(path, 0) * torch_moments._DECAY
      self.sums[path] = old + x.grad.square()
    self.append({path: factor(x) for path, x in self.sums.items()})


def factor(squares):
  if squares.ndim < 2:
    return squares
  return squares.sum(1, True) * squares.sum(0, True) / squares.sum()


@pytest.mark.live
def test_a_loop_sends_its_sizes_without_a_new_line(tmp_path, monkeypatch):
  updates, model = sent_sizes.Updates(monkeypatch), torch.nn.Linear(16, 8)
  history = History(model)
  adam = optim.Adam(model.parameters(), betas=(0.9, 0.5))
  captured, settle = [], UpdateEncoder.settle

  def capture(encoder, command):  # as a snapshot does
    captured.extend(x for y in encoder.capture().values() for x in y.sizes)
    settle(encoder, command)

  monkeypatch.setattr(UpdateEncoder, "settle", capture)
  with ddiloco.join(tmp_path, model, learner=0, **SETTINGS) as island:
    with pytest.raises(TypeError, match="PyTorch optimizer is found without"):
      island.step(model, 1, opt_state=adam)
    while island.round < 32:
      pause()
      model(torch.randn(4, 16)).square().mean().backward()
      adam.step()
      history.note()
      adam.zero_grad()
      island.step(model, 1)
  updates.check(history)
  assert {type(x) for x in captured} == {np.ndarray}


@pytest.mark.live
@pytest.mark.filterwarnings("ignore")
def test_a_trainer_of_transformers_sends_its_sizes(tmp_path, monkeypatch):
  trainers = importlib.import_module("tests.frameworks.trainers")
  updates, stop = sent_sizes.Updates(monkeypatch), {"rounds": 32}
  ours = ddiloco.transformers.Callback(tmp_path, stop=stop, **SETTINGS)
  note = trainers.on("optimizer_step", lambda *_: history.note())
  trainer = trainers.make_trainer(tmp_path, [note, ours], max_steps=1000)
  history = History(trainer.model)
  trainer.train()
  updates.check(history)


@pytest.mark.live
@pytest.mark.filterwarnings("ignore")
def test_a_module_of_lightning_sends_its_sizes(tmp_path, monkeypatch):
  lightning = importlib.import_module("lightning")
  updates = sent_sizes.Updates(monkeypatch)

  class Module(lightning.LightningModule):
    def training_step(self, batch):
      pause()
      return self.net(batch).square().mean()

    def configure_optimizers(self):
      return optim.Adam(self.parameters(), betas=(0.9, 0.5))

    def on_train_start(self):
      self.island = ddiloco.join(tmp_path, self, learner=0, **SETTINGS)

    def on_train_batch_end(self, *_):
      history.note()
      self.island.step(self, 1)
      self.trainer.should_stop = self.island.round >= 32

  module = Module()
  module.net, history = torch.nn.Linear(16, 8), History(module)
  trainer = lightning.Trainer(accelerator="cpu", max_epochs=-1, barebones=True)
  trainer.fit(module, torch.utils.data.DataLoader(torch.randn(400, 16), 4))
  module.island.close()
  updates.check(history)


@pytest.mark.live
@pytest.mark.slow
def test_unlike_data_is_learned_whatever_the_state_is_called(tmp_path):
  """Each learner needs one half, and pulls the other half the wrong way."""
  half = (torch.arange(32) < 16)[:, None]
  gate = threading.Barrier(2, timeout=processes.DEADLINE_S)
  sync = {"num_fragments": 1, "interval_steps": 4}

  def train(m):
    model = torch.nn.ParameterDict({"w": torch.zeros(32, 32)})
    optimizer, random = Quantized([model.w]), torch.Generator().manual_seed(m)
    need = torch.where(half == (m == 0), 1.0, 1e-3)
    with ddiloco.join(tmp_path, model, learner=m, syncer=not m, sync=sync) as x:
      for _ in range(150):
        gate.wait()
        target = 1 - 2 * m + 0.3 * torch.randn(32, 32, generator=random)
        (need * (model.w - target) ** 2).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        x.step(model, 1)
        time.sleep(0.05)
    x.final_params()
    return (model.w - torch.where(half, 1.0, -1.0)).square().mean().item()

  with ThreadPoolExecutor(2) as pool:
    errors = list(pool.map(train, (0, 1)))
  assert max(errors) < 0.6, "It stays near 1 without sizes."


@pytest.mark.live
@pytest.mark.slow
def test_the_first_rank_of_zero_has_the_sizes_of_every_weight(tmp_path):
  with processes.commands_in(tmp_path) as commands:
    ranks = [
      commands.start(ZERO, tmp_path, rank, workdir=tmp_path) for rank in (0, 1)
    ]
    for rank in ranks:
      assert rank.finish() == 0, rank.explain()
  has_state, has_sizes = json.loads((tmp_path / "first.json").read_text())
  assert (has_state, has_sizes) == (2, 4)

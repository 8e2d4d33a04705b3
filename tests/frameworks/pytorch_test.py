"""What `join` and `load_params` do with a PyTorch module, or refuse."""

import time
import weakref

import numpy as np
import pytest

import ddiloco
from ddiloco.config import ConfigError
from tests.frameworks.loops import make_module

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.live, pytest.mark.soak, pytest.mark.torch]

SYNC = {"num_fragments": 2, "interval_steps": 4, "warmup_steps": 0}


def train(island, module, change):
  while not island.over:
    time.sleep(0.02)
    with torch.no_grad():
      for parameter in module.parameters():
        parameter += change * parameter.requires_grad
    assert island.step(module, 1, torch.ones(3, requires_grad=True)) is module


@pytest.mark.filterwarnings("ignore:`torch.jit")  # torch.compile imports it.
def test_a_module_is_trained_and_loaded_in_place(tmp_path, caplog):
  module = make_module().float()
  module[4].bias.data = module[3].bias.data  # These are tied by their memory.
  before = {name: x.clone() for name, x in module.state_dict().items()}
  addresses = [x.data_ptr() for x in module.parameters()]
  settings = {
    "sync": SYNC | {"fragmentation": "balanced_sub_tensor"},
    "codec": {"up": "f32", "down": "none"},
    "outer": {"learning_rate": 1.0, "momentum": 0.0},
  }
  with ddiloco.join(
    tmp_path, module, stop={"rounds": 40}, **settings
  ) as island:
    assert island.params is module
    train(island, module, 0.01)
  assert addresses == [x.data_ptr() for x in module.parameters()]
  assert torch.equal(module[0].weight, before["0.weight"])
  # Each step counts once.
  for name, size in ("1.weight", 0.01), ("4.bias", 0.02):
    steps = (module.state_dict()[name] - before[name]) / size
    assert island.tokens - 8 <= steps.min() and steps.max() <= island.tokens + 8

  other = make_module().float()
  other[4].bias.data = other[3].bias.data
  assert ddiloco.load_params(tmp_path, like=torch.compile(other))._orig_mod
  for ours, theirs in zip(module.parameters(), other.parameters(), strict=True):
    assert torch.equal(ours, theirs)
  assert "frozen" not in caplog.text and "replaced" not in caplog.text
  other[1].bias.data += 1
  ddiloco.join(tmp_path, other, syncer=False).close()
  other[0].bias.data += 1
  with pytest.raises(ConfigError, match="frozen .* than the run: '0/bias'"):
    ddiloco.join(tmp_path, other, syncer=False)
  assert "replaced" in caplog.text and torch.equal(
    other[1].bias, module[1].bias
  )
  with pytest.raises(ConfigError, match="'1/bias' is .* but absent in like"):
    ddiloco.load_params(
      tmp_path, like=torch.nn.Sequential(other[0], torch.nn.ReLU(), other[2])
    )


def test_buffers_are_averaged_in_place(tmp_path):
  modules = [make_module(), make_module()]
  modules[1][2].running_var.fill_(3)
  with (
    ddiloco.join(tmp_path, modules[0], learner=0, sync=SYNC) as first,
    ddiloco.join(tmp_path, modules[1], learner=1, syncer=False) as second,
  ):
    first.average(modules[0])
    assert second.average(modules[1]) is modules[1]
    assert second.average({"x": np.ones(2)})["x"].tolist() == [1, 1]
  assert modules[1][2].running_var.tolist() == [2] * 8


def test_a_step_copies_only_the_fragments_that_are_due(tmp_path, monkeypatch):
  from ddiloco.loop import pytorch

  layers = [torch.nn.Linear(1024, 1024, bias=False) for _ in range(48)]
  module, counts = torch.nn.Sequential(*layers).bfloat16(), [0]
  total = sum(x.numel() for x in module.parameters())

  def count(leaf, index, select=pytorch.TorchLeaf.select):
    if any(part.step for part in index):  # the checks of merges and bounds
      assert leaf.tensor[index].numel() <= 1024
    else:
      counts[-1] += leaf.tensor[index].numel()
    return select(leaf, index)

  monkeypatch.setattr(pytorch.TorchLeaf, "select", count)
  with ddiloco.join(tmp_path, module, learner=0) as island:
    while island.round < 30:
      counts.append(0)
      time.sleep(0.3)
      layers[0].weight.data += 0.01
      island.step(module, 1)
    shares = np.array(counts[1:]) / (total / 24)
  # A fragment is copied to send it. In bfloat16, it is also copied before and
  # after its change is added.
  assert total > 50e6 and 30 < shares.sum() <= 4 * 33 and shares.max() <= 12


@pytest.mark.parametrize("as_dict", [False, True])
def test_replaced_and_newly_tied_parameters_are_noticed(as_dict):
  from ddiloco.loop import pytorch

  module = torch.nn.ParameterDict({x: torch.zeros(2) for x in "ab"})
  model = pytorch.TorchModel(module)

  def list_leaves():
    return model.list_leaves(dict(module) if as_dict else module)

  assert list_leaves() == list_leaves()
  module["a"] = torch.nn.Parameter(module["a"].data)
  assert list_leaves()["a"].tensor is module["a"]
  module["b"].data = module["a"].data
  assert list_leaves().keys() == {"a"}


def test_any_change_of_a_module_renews_its_listing():
  from ddiloco.loop.torch_listing import Listing

  nn = torch.nn
  for change in [
    lambda x: x.append(nn.Linear(2, 2)),
    lambda x: x.__delitem__(1),
    lambda x: x.__setitem__(0, nn.Linear(2, 2)),
    lambda x: x[1].register_parameter("new", nn.Parameter(torch.ones(1))),
    lambda x: x[0].bias.requires_grad_(False),
    lambda x: setattr(x[0].bias, "data", x[0].bias.data[:1]),
    lambda x: x.double(),
  ]:
    module = nn.Sequential(nn.Linear(2, 2), nn.ReLU())
    listing = Listing(module)
    assert listing.matches(module)
    change(module)
    assert not listing.matches(module)


@pytest.fixture(name="group")
def group_fixture(tmp_path, monkeypatch):
  monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
  place = f"file://{tmp_path}/group"
  torch.distributed.init_process_group("gloo", place, rank=0, world_size=1)
  yield
  torch.distributed.destroy_process_group()


@pytest.mark.filterwarnings("ignore")
def test_what_is_not_supported_is_refused_by_name(tmp_path, group, monkeypatch):
  from torch.distributed import fsdp

  linear = torch.nn.Linear
  for module, words in [
    (fsdp.fully_shard(linear(8, 8)), "uses FSDP"),
    (
      fsdp.FullyShardedDataParallel(
        linear(8, 8), device_id=torch.device("cpu")
      ),
      "uses FSDP",
    ),
    (dict(fsdp.fully_shard(linear(8, 8)).named_parameters()), "a DTensor"),
    (linear(8, 8, device="meta"), "'weight' is not initialized"),
    (torch.nn.LazyLinear(8), "'weight' is not initialized"),
    (linear(8, 8, dtype=torch.complex64), "torch.complex64"),
    ({"a": torch.ones(2), "b": np.ones(2)}, "'b' is a ndarray among PyTorch"),
    (linear(8, 8).requires_grad_(False), "no trainable parameter"),
  ]:
    with pytest.raises(ConfigError, match=words):
      ddiloco.join(tmp_path / "run", module)
  monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
  with pytest.raises(ConfigError, match="several processes.*collective=True"):
    ddiloco.join(tmp_path / "run", linear(8, 8))
  assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32", "float64"])
def test_a_steady_loop_is_sampled_without_pytorch(dtype):
  """Each of its operators would release the GIL."""
  from ddiloco.loop import pytorch, sampling

  shapes = (), (0, 3), (5,), (600, 500)
  tensors = [torch.randn(x, dtype=getattr(torch, dtype)) for x in shapes]
  tensors.append(tensors[3].clone().T)
  model = pytorch.TorchModel(tensors)
  leaves = list(model.list_leaves(tensors).values())

  def sample():
    lines = model.sample(leaves, is_listed=True)()
    return lines, [sampling.sample(x).astype("f8").tolist() for x in leaves]

  expected = sample()
  model.watch(is_new=True)
  model.list_leaves(tensors)
  assert sample() == expected
  with torch.profiler.profile() as profile:
    model.list_leaves(tensors)
    sample()
  assert not [x.name for x in profile.events() if x.name.startswith("aten")]
  # No view outlives a tensor's memory by more than a step, or the island.
  for drop in lambda: model.list_leaves(tensors), model.stop_watching:
    model.list_leaves(tensors)
    sample()
    storage = weakref.ref(tensors[3].untyped_storage())
    tensors[3].data = tensors[3].data + 1
    drop()
    assert storage() is None and sample() != expected


def test_a_sample_is_small_and_does_not_depend_on_the_layout():
  from ddiloco.loop import pytorch

  shapes = (), (0, 3), (5,), (300, 200), (4, 3, 3, 3)
  tensors = [torch.randn(x).bfloat16() for x in shapes]
  tensors.append(torch.randn(50, 50)[::2, 7:9])
  model = pytorch.TorchModel(tensors)
  leaves = list(model.list_leaves(tensors).values())
  before = model.sample(leaves)
  assert len(before()) <= 8 * 16 * len(tensors)
  tensors[3].data = tensors[3].T.contiguous().T.float()
  assert model.sample(leaves)() == before()
  for x in filter(torch.numel, tensors):
    before = model.sample(leaves)
    x += 1
    assert model.sample(leaves)() != before()

"""The ranks of a learner exchange records without their devices' group."""

import datetime
import importlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.live.processes import DEADLINE_S

torch = pytest.importorskip("torch")
replicas = importlib.import_module("ddiloco.loop.torch_replicas")
TorchLeaf = importlib.import_module("ddiloco.loop.torch_leaf").TorchLeaf
FakeCuda = importlib.import_module("tests.frameworks.fake_cuda").FakeCuda
dist = torch.distributed
pytestmark = pytest.mark.torch
TIMEOUT = datetime.timedelta(seconds=DEADLINE_S)


class DeviceGroup:
  """A subgroup that poses as NCCL's, and notes the types that it carries."""

  def __init__(self, store, rank):
    self.store, self.sent = store, []
    self.gloo = dist.ProcessGroupGloo(store, rank, 2, TIMEOUT)
    self.rank, self.size = self.gloo.rank, self.gloo.size

  def get_group_store(self):
    return self.store

  def _get_backend(self, _):
    return self.gloo

  def broadcast(self, tensor, first):
    assert first == 4
    self.sent.append(tensor.dtype)
    self.gloo.broadcast(tensor, 0).wait()


@pytest.fixture(autouse=True)
def _use_device_groups(monkeypatch):
  monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
  for name, function in {
    "get_global_rank": lambda _, rank: rank + 4,
    "get_rank": lambda group: group.rank(),
    "get_backend_config": lambda _: "cuda:nccl",
    "broadcast": lambda x, first, group: group.broadcast(x, first),
    "all_reduce": lambda x, group: group.gloo.allreduce([x]).wait(),
  }.items():
    monkeypatch.setattr(dist, name, function)


@pytest.mark.parametrize("connects", [True, False])
@pytest.mark.parametrize("watched", [0, 1])
def test_no_rank_waits_for_its_device(monkeypatch, caplog, connects, watched):
  store, long, own = dist.HashStore(), bytes(range(256)) * 40, threading.local()
  connect = replicas._connect

  def try_to_connect(*args):
    group = connect(*args)
    assert group.options._timeout == TIMEOUT
    if own.rank and not connects:
      raise RuntimeError("no route")
    return group

  def run(rank):
    own.rank, group = rank, DeviceGroup(store, rank)
    tensors = {x: torch.full((4, 6), float(rank)).cuda() for x in "abc"}
    tensors["d"] = torch.tensor(rank).bfloat16().cuda()
    leaves = {k: TorchLeaf(k, x) for k, x in tensors.items()}
    ranks = replicas.Replicas(group, leaves)
    if ranks.leads:
      ranks.keep_alive()
    assert ranks.broadcast(b"" if rank else long) == long
    group.sent.clear()
    if rank == watched:
      gpu.begin_step()
    if ranks.leads:
      columns = (None, None), (1, 3)
      ranks.written |= dict.fromkeys([("a", ()), ("b", columns), ("d", ())])
    assert ranks.broadcast(b"" if rank else b"step") == b"step"
    assert rank != watched or bool(gpu.blocked) != connects
    return group.sent, [float(x.sum()) for x in tensors.values()]

  monkeypatch.setattr(replicas, "_connect", try_to_connect)
  with FakeCuda() as gpu, ThreadPoolExecutor(1) as pool:
    other = pool.submit(run, 1 - watched)
    sent, sums = {watched: run(watched), 1 - watched: other.result()}[1]
  assert sums == [0, 16, 24, 0]
  records = [] if connects else [torch.uint8]
  assert sent == [*records, torch.float32, torch.bfloat16]
  assert ("GLOO_SOCKET_IFNAME" in caplog.text) != connects

"""No rank loses the tensors that DistributedDataParallel leaves to it.

As a script, this is one rank, and takes WORKDIR and RANK.
"""

import pathlib
import sys

import pytest

import ddiloco
from tests.frameworks.common import SETTINGS, pause
from tests.live import processes

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.live, pytest.mark.soak, pytest.mark.torch]


def make_model(rank, ignored):
  torch.manual_seed(rank)
  model = torch.nn.Sequential(*(torch.nn.Linear(8, 8, False) for _ in range(2)))
  model.register_buffer("load", torch.zeros(3))
  model._ddp_params_and_buffers_to_ignore = ignored
  return model, torch.nn.parallel.DistributedDataParallel(model)


def check_experts(workdir, rank):
  model, wrapped = make_model(rank, ["1.weight"])
  own, named = model[1].weight.clone(), dict(model.named_parameters())
  for params in wrapped, torch.compile(wrapped), model, model[1], named:
    with pytest.raises(ddiloco.ConfigError, match="ignores the parameter"):
      ddiloco.join(workdir, params, learner=0, collective=True)
  assert not workdir.exists()
  torch.distributed.barrier()
  shared = {"weight": model[0].weight}
  ddiloco.join(workdir, shared, learner=0, collective=True, **SETTINGS).close()
  assert model[1].weight.equal(own)


def check_buffers(workdir, rank):
  """The second start gets the first rank's stored buffer."""
  for is_first in True, False:
    model, wrapped = make_model(rank, ["load"])
    with ddiloco.join(workdir, wrapped, learner=0, **SETTINGS) as island:
      assert bool(model.load.any()) == (not is_first and rank == 0)
      for _ in range(12):
        pause()
        model.load += 1
        model[0].weight.data += 0.01
        island.step(wrapped, 1)


def test_experts_are_refused_and_ignored_buffers_stay(tmp_path):
  environment = processes.environment(GLOO_SOCKET_IFNAME="lo")
  with processes.commands_in(tmp_path) as commands:
    ranks = [
      commands.start(
        "tests.frameworks.experts_test",
        *(tmp_path, rank),
        workdir=tmp_path,
        env=environment,
      )
      for rank in range(2)
    ]
    for rank in ranks:
      assert rank.finish() == 0, rank.explain()


def main(folder, rank):
  place = f"file://{folder}/group"
  torch.distributed.init_process_group("gloo", place, rank=rank, world_size=2)
  check_experts(folder / "experts", rank)
  check_buffers(folder / "buffers", rank)


if __name__ == "__main__":
  main(pathlib.Path(sys.argv[1]), int(sys.argv[2]))

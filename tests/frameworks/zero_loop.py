"""One of two ranks with ZeRO's optimizer: `zero_loop.py FOLDER RANK`.

The first rank writes for how many of four weights it has the optimizer's state,
and for how many its last updates had gradient sizes.
"""

import json
import os
import pathlib
import sys

import pytest
import torch
from torch.distributed.optim import ZeroRedundancyOptimizer

import ddiloco
from tests.frameworks.common import pause
from tests.loop import sent_sizes


def main(folder, rank):
  os.environ["GLOO_SOCKET_IFNAME"] = "lo"
  group = f"file://{folder}/group"
  torch.distributed.init_process_group("gloo", group, rank=rank, world_size=2)
  layers = [torch.nn.Linear(8, 8, bias=False) for _ in range(4)]
  model = torch.nn.parallel.DistributedDataParallel(
    torch.nn.Sequential(*layers)
  )
  zero = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)
  updates = sent_sizes.Updates(pytest.MonkeyPatch())
  sync = {"num_fragments": 4, "interval_steps": 4}
  with ddiloco.join(folder / "run", model, learner=0, sync=sync) as island:
    while island.round < 12:
      pause()
      model(torch.randn(4, 8)).square().mean().backward()
      zero.step()
      zero.zero_grad()
      island.step(model, 8)
  if rank == 0:
    with_sizes = sum((x > 0).all() for x in dict(updates.list_sizes()).values())
    counts = len(zero.optim.state), int(with_sizes)
    (folder / "first.json").write_text(json.dumps(counts))
  torch.distributed.destroy_process_group()


if __name__ == "__main__":
  main(pathlib.Path(sys.argv[1]), int(sys.argv[2]))

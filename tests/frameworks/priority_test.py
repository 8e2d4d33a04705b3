"""A large PyTorch loop goes before its background work, and stays as it is."""

import os
import pathlib
import sys

import pytest

import ddiloco
from ddiloco.loop import priority
from tests.live import processes

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch


def test_a_small_model_keeps_equal_priorities():
  from ddiloco.loop.pytorch import TorchModel

  module = torch.nn.Linear(8, 8)
  assert not priority.choose_niceness(TorchModel(module).list_leaves(module))


@pytest.mark.live
@pytest.mark.slow
def test_the_syncer_and_xla_yield_to_a_large_one(tmp_path):
  with processes.commands_in(tmp_path) as commands:
    run = tmp_path / "run"
    script = commands.start(__name__, run, workdir=run)
    assert script.finish() == 0, script.explain()


def main(run):
  own = os.nice(0)
  params = {f"w{i}": torch.randn(1 << 20) for i in range(24)}
  with ddiloco.join(run, params, learner=0):
    tasks = list(pathlib.Path("/proc/self/task").iterdir())
    tasks = [x for x in tasks if x.exists()]
    xla = [x.name for x in tasks if "XLAEigen" in (x / "comm").read_text()]
    syncers = [y for x in tasks for y in (x / "children").read_text().split()]
    assert xla and syncers and os.nice(0) == own
    found = {os.getpriority(os.PRIO_PROCESS, int(x)) for x in xla + syncers}
    assert found == {min(own + 10, 19)}


if __name__ == "__main__":
  main(sys.argv[1])

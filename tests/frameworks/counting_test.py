"""The merged model holds each step of a PyTorch loop once.

See `tests.loop.counting_loop`. As a program, this is a rank of one learner.
"""

import importlib
import pathlib
import sys
import time
import types

import numpy as np
import pytest

import ddiloco
from tests.live import processes
from tests.loop import counting_loop as loop
from tests.loop.counting_test import assert_counted

torch = pytest.importorskip("torch")
copies = importlib.import_module("tests.frameworks.copies_test")
waiting = importlib.import_module("tests.frameworks.waiting_test")
pytestmark = [pytest.mark.torch, pytest.mark.live, pytest.mark.slow]


def make_model(*dtypes):
  """The weight `c` is tied to `a`."""
  pairs = zip("ab", dtypes, strict=True)
  model = torch.nn.ParameterDict(
    {name: torch.tensor(loop.FIRST, dtype=x) for name, x in pairs}
  )
  model["c"] = model["a"]
  return model


def count(run, model, kind=torch.optim.SGD, **options):
  optimizer = kind(list(model.parameters()), 1.0)
  with ddiloco.join(
    run, model, learner=0, **loop.SETTINGS, **options
  ) as island:
    loop.idle(island, model, loop.INTERVAL)
    for _ in range(loop.STEPS):
      time.sleep(0.01)
      for x in model.parameters():
        x.grad = torch.full_like(x, -1)
      optimizer.step()
      island.step(model, tokens=1)
    loop.idle(island, model)
    last = read(model)
  island.final_params()
  return types.SimpleNamespace(last=last, final=read(model))


def read(model):
  return {k: x.detach().float().clone().numpy() for k, x in model.items()}


def check(run, final, dtypes):
  own = {k: final[k].astype(x) for k, x in zip("ab", dtypes, strict=True)}
  assert_counted(run, own, loop.STEPS)


@pytest.mark.parametrize(
  "dtypes, kind",
  [
    (["float32", "float32"], torch.optim.SGD),
    (["bfloat16", "float32"], torch.optim.SGD),
    (["bfloat16", "bfloat16"], waiting.make_masters),
    (["bfloat16", "bfloat16"], copies.StateMasters),
  ],
)
def test_no_step_is_lost_or_doubled(tmp_path, dtypes, kind):
  model = make_model(*(getattr(torch, x) for x in dtypes))
  check(tmp_path, count(tmp_path, model, kind).final, dtypes)


def test_the_ranks_of_one_learner_count_once(tmp_path):
  run, environment = tmp_path / "run", processes.environment()
  environment["GLOO_SOCKET_IFNAME"] = "lo"
  with processes.commands_in(tmp_path) as commands:
    ranks = [
      commands.start(__name__, tmp_path, i, workdir=run, env=environment)
      for i in range(2)
    ]
    for rank in ranks:
      assert rank.finish() == 0, rank.explain()
  for name in "last", "final":
    first, other = (np.load(tmp_path / f"{name}-{i}.npz") for i in range(2))
    np.testing.assert_equal(dict(first), dict(other))
  check(run, first, ["bfloat16"] * 2)


def main(folder, rank):
  torch.distributed.init_process_group(
    "gloo", (folder / "group").as_uri(), rank=rank, world_size=2
  )
  model = make_model(torch.bfloat16, torch.bfloat16)
  weights = count(folder / "run", model, collective=True)
  for name, values in vars(weights).items():
    np.savez(folder / f"{name}-{rank}.npz", **values)


if __name__ == "__main__":
  main(pathlib.Path(sys.argv[1]), int(sys.argv[2]))

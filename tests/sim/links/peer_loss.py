"""Measures what a peer's reduced moments cost in held-out loss.

  python -m tests.sim.links.peer_loss

Each of three learners is killed once in 288 rounds, and has no checkpoint. The
runs with exact and with reduced moments have the same events and data.
"""

import pathlib
import tempfile
from unittest import mock

from ddiloco import configs
from ddiloco.engine._run import model_size
from ddiloco.replay import history
from experiments._workloads import config as workloads
from experiments._workloads import draws
from tests.configs import override
from tests.sim import runs

CASES = (
  "decoder adamw",
  "text adamw",
  "sparse adamw",
  "text lion",
  "images sgd",
  "decoder muon",
)
_KILLS = "; ".join(
  f"at round {70 * (m + 1)} kill learner {m} for 1s" for m in range(3)
)


def _make_config(case, seed):
  model, optimizer = case.split()
  groups = {
    "sync": {"num_fragments": 4},
    "syncer": {"large": "on"},
    "live": {"checkpoint_every_steps": 0},
    "learners": {"count": 3},
    "stop": {"rounds": draws.ROUNDS, "tokens": 0},
    "eval": {"every_rounds": 0},
  }
  if model == "decoder":
    values = configs.get("quickstart")
    values.model.preset, values.inner.name = "dense_tiny", optimizer
    values.inner.decay = 450_000  # about the tokens of the run
  else:
    workload = draws.Workload(model, optimizer, keeps_state=True)
    values = workloads.make_config(workload)
  values.seed = seed
  return override(values.to_dict(), groups)


def _train(config):
  with tempfile.TemporaryDirectory() as name:
    workdir = pathlib.Path(name)
    store = runs.train(workdir, config, seed=config.seed, faults=_KILLS)
    assert sum(bool(x.header.donor) for x in history.load(store).lives) == 3
    return runs.lines(workdir)[-1]["loss"]


def measure_cost(case, seed):
  """Returns the relative change of the loss that reduced moments cause."""
  config = _make_config(case, seed)
  with mock.patch.object(model_size, "reduces_moments", return_value=False):
    exact = _train(config)
  return _train(config) / exact - 1


if __name__ == "__main__":
  for case in CASES:
    costs = [f"{measure_cost(case, seed):+.2%}" for seed in range(2)]
    print(f"cost for {case}:", *costs, flush=True)

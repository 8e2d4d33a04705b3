"""Two learners train in a real framework, and one is killed and restarted."""

import contextlib
import re
import signal
import sys

import numpy as np
import pytest

from ddiloco.live.run import exchanges
from ddiloco.report import run as run_lib
from tests.frameworks.common import WARNINGS
from tests.live import processes
from tests.live.processes import newest_round, wait_for

pytestmark = [pytest.mark.live, pytest.mark.soak]
TORCH = pytest.mark.torch


def start(commands, name, workdir, learner, **variables):
  environment = processes.environment(OMP_NUM_THREADS="1", **variables)
  arguments = "tests.frameworks.loops", name, workdir, learner
  return commands.start(*arguments, workdir=workdir, env=environment)


def check_results(workdir, count):
  first, *others = (dict(np.load(x)) for x in workdir.glob("result-*.npz"))
  assert len(others) == count - 1
  for other in others:
    np.testing.assert_array_equal(other["weights"], first["weights"])
  before, after = first["losses"]
  assert after < 0.5 * before


def read_restarts(workdir):
  exchange = exchanges.open_exchange(str(workdir / "exchange"))
  with contextlib.closing(exchange):
    return run_lib.load(exchange, workdir).learners


@pytest.mark.parametrize(
  "name, backend, tokens",
  [
    ("keras", "jax", 16),
    pytest.param("keras", "torch", 16, marks=TORCH),
    pytest.param("torch", "", 16, marks=TORCH),
    pytest.param("transformers", "", 2 * 4 * 7, marks=TORCH),
  ],
)
def test_both_end_with_equal_weights_and_a_lower_loss(
  tmp_path, name, backend, tokens
):
  workdir = tmp_path / "run"
  with processes.commands_in(tmp_path) as commands:

    def start_learner(learner):
      return start(commands, name, workdir, learner, KERAS_BACKEND=backend)

    loops = [start_learner(0), start_learner(1)]
    wait_for(
      "rounds", lambda: newest_round(workdir) > 20 or loops[1].process.poll()
    )
    loops[1].process.kill()
    assert loops[1].finish() == -signal.SIGKILL, loops[1].explain()
    loops[1] = start_learner(1)
    for loop in loops:
      assert loop.finish() == 0, loop.explain()
  check_results(workdir, 2)
  assert not [x for loop in loops for x in WARNINGS if x in loop.stderr]
  _, restarted = read_restarts(workdir)[1]
  assert set(restarted.tokens) == {tokens} and restarted.losses.min() > 0
  if name == "transformers":
    logged = np.load(workdir / "losses-1.npy")[: len(restarted.losses)]
    np.testing.assert_allclose(restarted.losses, logged, rtol=1e-3)


@TORCH
def test_the_replicas_of_ddp_are_one_learner(tmp_path):
  workdir = tmp_path / "run"
  with processes.commands_in(tmp_path) as commands:
    group = {"GLOO_SOCKET_IFNAME": "lo"}
    loops = [
      start(commands, "torch", workdir, 0, RANK="0", **group),
      start(commands, "torch", workdir, 0, RANK="1", **group),
      start(commands, "torch", workdir, 1),
    ]
    for loop in loops:
      assert loop.finish() == 0, loop.explain()
  check_results(workdir, 3)
  starts = {m: len(x) for m, x in read_restarts(workdir).items()}
  assert starts == {0: 1, 1: 1, 5: 1}, "5 is the second start of the replicas"


@TORCH
def test_the_example_fine_tunes_smollm2(tmp_path):
  workdir = tmp_path / "run"
  with processes.commands_in(tmp_path) as commands:
    loops = [
      commands.start(
        "experiments.own_loop.lora_trainer",
        f"--learner={learner}",
        f"--workdir={workdir}",
        "--tokens=12000",
        workdir=workdir,
        env=processes.environment(OMP_NUM_THREADS="1"),
      )
      for learner in range(2)
    ]
    for loop in loops:
      assert loop.finish(900) == 0, loop.explain()
  lines = {re.search("held-out loss: (.*) -> (.*)", x.stdout) for x in loops}
  ((before, after),) = {line.groups() for line in lines}
  print(before, after, file=sys.stderr)
  assert float(after) < float(before) - 0.05
  one, other = workdir.glob("adapter-*/adapter_model.safetensors")
  assert one.read_bytes() == other.read_bytes()

"""MaxText as a learner. `.ci/run` installs it for the tests that need it."""

import importlib.util
import json
import pathlib
import signal

import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest

import ddiloco
from ddiloco import maxtext
from ddiloco.config import ConfigError
from ddiloco.live.exchange import TensorStoreExchange
from ddiloco.protocol import keys, messages
from ddiloco.protocol.retention import SWEPT
from tests.live import processes

INSTALLED = importlib.util.find_spec("maxtext") is not None
PAGE = pathlib.Path(__file__).parents[1] / "docs/how-to/maxtext.md"
DEADLINE_S = 300


def test_each_learner_shuffles_its_data_differently():
  assert maxtext._with_own_seed(["a.yml"], 2) == [
    "a.yml",
    "data_shuffle_seed=2",
  ]
  given = ["data_shuffle_seed=10", "steps=5"]
  assert maxtext._with_own_seed(given, 2) == ["steps=5", "data_shuffle_seed=12"]
  with pytest.raises(ConfigError, match="whole number"):
    maxtext._with_own_seed(["data_shuffle_seed=x"], 2)


@pytest.mark.parametrize("text", ["sync.interval_steps=5", "[1]"])
def test_settings_that_are_no_json_object_are_refused(text):
  with pytest.raises(ConfigError, match="Write it as --settings="):
    maxtext._settings(text)


@pytest.mark.skipif(INSTALLED, reason="MaxText is installed")
def test_without_maxtext_the_error_names_the_extra(tmp_path):
  with pytest.raises(ConfigError, match=r"pip install 'ddiloco\[maxtext\]'"):
    maxtext.train(tmp_path / "run", [], learner=0)
  assert not (tmp_path / "run").exists()


def merged(run):
  """The learners and incarnations that the newest commits have merged."""
  exchange, found = TensorStoreExchange(str(run / "exchange")), set()
  for name in exchange.list(keys.COMMITS)[-3:]:
    if (data := exchange.get(name).value) != SWEPT:
      counted = messages.decode(messages.Commit, data).counted
      found |= {(x.learner, x.incarnation) for x in counted}
  return found


def final_params(folder):
  """The parameters in MaxText's newest checkpoint."""
  steps = [x for x in (folder / "checkpoints").iterdir() if x.name.isdecimal()]
  newest = max(steps, key=lambda path: int(path.name))
  with ocp.PyTreeCheckpointer() as reader:
    like = reader.metadata(newest / "items").item_metadata.tree
    as_numpy = jax.tree.map(lambda _: ocp.RestoreArgs(np.ndarray), like)
    return reader.restore(newest / "items", restore_args=as_numpy)["params"]


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.skipif(not INSTALLED, reason="pip install 'ddiloco[maxtext]'")
@pytest.mark.long
def test_two_islands_train_and_a_killed_one_joins_again(tmp_path):
  run = tmp_path / "run"
  tiny = PAGE.read_text().split("TINY='")[1].split("'")[0].split()
  env = processes.environment(
    DECOUPLE_GCLOUD="TRUE",
    HF_HUB_OFFLINE="1",
    JAX_NUMPY_RANK_PROMOTION="allow",
    XLA_FLAGS="--xla_force_host_platform_device_count=2",
  )
  with processes.commands_in(tmp_path) as commands:

    def start(learner):
      return commands.start(
        "ddiloco.maxtext",
        f"--exchange={run}",
        f"--learner={learner}",
        '--settings={"sync": {"num_fragments": 4}}',
        *tiny,
        f"base_output_directory={tmp_path}",
        f"run_name=island-{learner}",
        "steps=1000000",
        "checkpoint_period=1000000",
        workdir=run,
        env=env,
      )

    def wait_for(what, condition, *running):
      def look():
        for command in running:
          assert command.process.poll() is None, command.stderr[-4000:]
        return (run / "exchange").exists() and condition()

      processes.wait_for(what, look, DEADLINE_S)

    first, killed = start(0), start(1)
    wait_for("both", lambda: merged(run) >= {(0, 1), (1, 1)}, first, killed)
    killed.process.kill()
    assert killed.finish() == -signal.SIGKILL
    wait_for("rounds without it", lambda: merged(run) == {(0, 1)}, first)
    again = start(1)
    wait_for("its return", lambda: (1, 2) in merged(run), first, again)
    finish = commands.start(
      "steer", f"--workdir={run}", "--finish", workdir=run
    )
    for command in (finish, first, again):
      assert command.finish(DEADLINE_S) == 0, command.stderr[-4000:]

  assert "your parameters are replaced" in again.stderr
  ours = jax.tree.leaves(ddiloco.load_params(run))
  for learner in (0, 1):
    saved = jax.tree.leaves(final_params(tmp_path / f"island-{learner}"))
    np.testing.assert_equal(saved, list(map(np.asarray, ours)))
  lines = [x for x in first.stderr.splitlines() if "completed step: " in x]
  steps = [int(x.split("completed step: ")[1].split(",")[0]) for x in lines]
  losses = [float(x.split(" loss: ")[1].split(",")[0]) for x in lines]
  assert steps == list(range(len(steps))), "the other island lost a step"
  assert losses[-1] < losses[0] / 2
  assert json.loads((run / "summary.json").read_text())["tokens"] > 0

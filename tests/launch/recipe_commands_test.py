"""Derived values in plans, launchers, loops and live runs."""

import shutil
import textwrap

import pytest

from ddiloco.checks.chaos import harness
from ddiloco.config import from_dict, recipe
from ddiloco.live.run import stored_run
from ddiloco.loop import place as place_lib
from ddiloco.report.workdir import read_config
from ddiloco.store.exchange import TensorStoreExchange
from tests.cluster.gcloud.tpu_vm_test import DRY, UNPLANNED
from tests.launch import gke_test
from tests.launch.commands import done, replay_to_the_end, tiny_config
from tests.launch.recipe_test import CONFIG, DERIVED, LARGER, simulated
from tests.live import processes


@pytest.mark.slow
def test_a_plan_uses_its_own_learners_and_budget():
  flags = "--nocompile", "--islands=3*v5e:1x1", "--config.stop.rounds=0"
  flags += "--config.stop.tokens=1", "--tokens=960000", "--wan_gbps=9"
  err = done("plan", *tiny_config(*flags)).err
  # 10,000 steps of 96 tokens. The config sets its schedule.
  assert err.count(f"{DERIVED}inner.b2=0.995\n") == 1
  assert "but the run has 960,000 tokens" in err


@pytest.mark.parametrize(
  "command", [("tpu_vm", *UNPLANNED, *DRY), gke_test.SHIPPED]
)
def test_launchers_print_the_choices(command):
  result = done(*command, "--config.stop.rounds=2400")
  assert (result.out + result.err).count(DERIVED) == 1


@pytest.mark.soak
def test_tpu_vm_resumes_with_the_stored_values(tmp_path):
  shutil.copytree(simulated()[0], tmp_path, dirs_exist_ok=True)
  program = textwrap.dedent("""
    import sys
    from absl import flags
    from ddiloco._launch import common, tpu_vm
    _, url = flags.FLAGS(sys.argv)
    given = common.any_config()
    resumed, _ = tpu_vm._as_resumed(url, given)
    print(given.outer.momentum, resumed.outer.momentum, resumed.stop.rounds)
  """)
  arguments = str(tmp_path / "exchange"), CONFIG, *LARGER
  said = processes.run_python(program, *arguments, env={})
  assert said.split()[-3:] == ["0.9", "0.2", "75"]


def test_chaos_keeps_the_derived_values():
  config = from_dict({"stop": {"rounds": 240}})
  assert recipe.choices(config) == {"inner.b1": 0.5, "inner.b2": 0.995}
  assert harness.endless(config).inner == config.inner


@pytest.mark.slow
def test_a_loop_that_joins_a_run_keeps_its_values(tmp_path):
  shutil.copytree(simulated()[0], tmp_path, dirs_exist_ok=True)
  before = read_config(tmp_path)
  settings = {"recipe": "none", "stop": {"rounds": 6000}}
  place, exchange = place_lib.find(str(tmp_path), tmp_path, None, settings)
  exchange.close()
  assert place.config == before.with_keys("stop", rounds=6000).with_keys(
    "inner", decay=6000
  )


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_a_live_run_is_extended_from_other_workdirs_and_replays(tmp_path):
  workdir = tmp_path / "run"
  exchange = f"--exchange={workdir / 'exchange'}"
  with processes.commands_in(tmp_path) as commands:
    flags = processes.run_flags(workdir, stop_rounds=12)
    run = commands.start("local", *flags, workdir=workdir)
    assert run.finish() == 0, run.explain()
    assert run.stderr.count(DERIVED) == 1
    assert DERIVED not in processes.logs(workdir)
    first = read_config(workdir)
    assert recipe.choices(first)

    # The budget grows a thousandfold, and the run is stopped on the way.
    roles = {}
    for name, *role in (
      ("s", "syncer"),
      ("l0", "learner", "--learner=0"),
      ("l1", "learner", "--learner=1"),
    ):
      flags = processes.run_flags(tmp_path / name, stop_rounds=12_000)
      roles[name] = commands.start(
        *role, *flags, exchange, workdir=tmp_path / name
      )
    processes.wait_for(
      "later rounds", lambda: processes.newest_round(workdir) >= 30
    )
    for role in roles.values():
      role.process.terminate()
    for role in roles.values():
      role.finish()
      assert DERIVED not in role.stderr
  store = TensorStoreExchange(str(workdir / "exchange"))
  last = stored_run.launched_config(store)
  assert last == first.with_keys("stop", rounds=12_000)
  assert replay_to_the_end(workdir) >= 30

"""Who may use a workdir, and which config continues its run."""

import json
import re

import pytest

from ddiloco.config import ConfigError
from ddiloco.live.run import exchanges, resolving, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol import keys
from ddiloco.report import workdir
from tests.launch.commands import contents
from tests.live.processes import run_python
from tests.live.run.monitor_test import Store
from tests.lm.tiny import tiny_config


def test_one_launcher_at_a_time(tmp_path):
  with workdir_lib.lock(tmp_path):
    with pytest.raises(ConfigError, match="in use by another ddiloco local"):
      workdir_lib.lock(tmp_path)
  with workdir_lib.lock(tmp_path):
    pass


def test_the_resolved_config_is_kept_and_read_back(tmp_path):
  config = tiny_config("x", learners={"threads": 3})
  assert resolving.settle_config(tmp_path, config, started=False) == config
  assert workdir.read_config(tmp_path) == config
  stored = json.loads((tmp_path / "config.json").read_text())
  assert stored["sha256"] == config.digest
  assert list(map(str, contents(tmp_path))) == ["config.json"]


def test_learners_share_the_cores_that_a_run_started_on(tmp_path, monkeypatch):
  """Another number would change the bits of a run that goes on."""

  def threads(cores, count, started):
    monkeypatch.setattr(resolving, "cores", lambda: cores)
    config = tiny_config("x", learners={"count": count})
    settled = resolving.settle_config(tmp_path, config, started=started)
    assert workdir.read_config(tmp_path) == settled
    return settled.learners.threads

  assert threads(cores=2, count=3, started=False) == 1
  assert threads(cores=9, count=2, started=False) == 4
  assert threads(cores=64, count=2, started=True) == 4
  assert threads(cores=64, count=4, started=True) == 4


def test_a_simulation_has_the_same_threads_on_any_machine():
  program = """
import os, pathlib
from ddiloco.config import from_dict
from ddiloco._launch import common
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
config = from_dict({"stop": {"rounds": 1}})
config = common.prepare_simulation(config, pathlib.Path())
print(config.learners.threads, os.environ["PJRT_NPROC"])
"""
  assert run_python(program, env={}).split() == ["2", "2"]


@pytest.mark.slow
@pytest.mark.parametrize("threads, devices", [(1, 1), (2, 2)])
def test_a_simulation_has_no_more_devices_than_threads(threads, devices):
  program = f"""
import os, pathlib
from ddiloco.config import Config
from ddiloco._launch import common
config = Config().with_keys("learners", threads={threads})
common.prepare_simulation(config, pathlib.Path())
print(os.environ["XLA_FLAGS"])
"""
  assert run_python(program, env={}).strip().endswith(f"count={devices}")


def test_another_runs_config_is_refused_and_nothing_changes(tmp_path):
  resolving.settle_config(tmp_path, tiny_config("x"), started=False)
  before = contents(tmp_path)
  other = tiny_config("x", model={"width": 64})
  with pytest.raises(ConfigError, match="model.width = 64") as caught:
    resolving.settle_config(tmp_path, other, started=True)
  assert "cannot change on resume" in str(caught.value)
  assert contents(tmp_path) == before


def test_a_run_that_never_started_binds_nobody(tmp_path):
  resolving.settle_config(tmp_path, tiny_config("typo"), started=False)
  resolving.settle_config(tmp_path, tiny_config("right"), started=False)
  assert workdir.read_config(tmp_path).data.path == "right"


@pytest.mark.parametrize(
  "text", ["", "{", "[]", "{}", '{"config": 3}', '{"config": {"sed": 1}}']
)
def test_a_damaged_config_is_named(tmp_path, text):
  path = tmp_path / "config.json"
  path.write_text(text)
  for use in (
    lambda: resolving.settle_config(tmp_path, tiny_config("x"), started=True),
    lambda: workdir.read_config(tmp_path),
  ):
    with pytest.raises(ConfigError, match="config.json is damaged"):
      use()
  assert path.read_text() == text


def test_a_run_has_started_once_its_first_commit_is_there(tmp_path):
  exchange = exchanges.open_exchange(str(tmp_path / "exchange"))
  assert not stored_run.has_run(exchange)
  assert not (tmp_path / "exchange").exists(), "looking changes nothing"
  exchange.put(keys.lease(0), b"")
  assert not stored_run.has_run(exchange)
  exchange.put(keys.commit(0), b"")
  assert stored_run.has_run(exchange)


@pytest.mark.parametrize(
  "stop, later",
  [
    ({"rounds": 51, "tokens": 5001}, []),
    ({"rounds": 50, "tokens": 5001}, ["--config.stop.rounds=100"]),
    ({"rounds": 0, "tokens": 4000}, ["--config.stop.tokens=10000"]),
    (
      {"rounds": 9, "tokens": 9},
      ["--config.stop.rounds=100", "--config.stop.tokens=10000"],
    ),
  ],
)
def test_a_run_is_over_by_the_ends_that_are_set_now(stop, later):
  store = Store()
  for t in range(51):
    store.commit(t)  # of 100 tokens a round
  told = stored_run.if_over(store, tiny_config("x", stop=stop))
  assert re.findall(r"--config\.stop\.\w+=\d+", told) == later
  assert ("--config.inner.decay=10000 " in told) == bool(later)
  assert bool(told) == ("round 50 and 5,000 tokens" in told) == bool(later)


def test_an_exchange_that_cannot_be_read_is_a_user_error(tmp_path):
  (tmp_path / "file").write_text("")
  exchange = exchanges.open_exchange(str(tmp_path / "file"), deadline_s=1.0)
  with pytest.raises(ConfigError, match="--exchange cannot be read.*not a dir"):
    stored_run.has_run(exchange)

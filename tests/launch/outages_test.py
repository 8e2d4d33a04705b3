"""Roles wait for the end of an outage, or exit so that they are restarted."""

import pytest

from ddiloco.checks.chaos import s3
from ddiloco.protocol import keys
from ddiloco.report.workdir import EVALUATIONS, read_lines
from ddiloco.store import errors
from ddiloco.store.exchange import TensorStoreExchange
from tests.live import processes
from tests.live.outage_test import newest_round
from tests.live.processes import wait_for
from tests.store import stores

pytestmark = [pytest.mark.live, pytest.mark.soak]

BUSY = s3.error(503, "SlowDown")


@pytest.fixture(name="proxy")
def proxy_fixture():
  with s3.proxy_of(stores.s3_server().port) as proxy:
    yield proxy


@pytest.fixture(name="commands")
def commands_fixture(tmp_path):
  with processes.commands_in(tmp_path) as commands:
    yield commands


@pytest.mark.parametrize(
  "fault, code", [(BUSY, 1), (s3.error(403, "AccessDenied"), 2)]
)
@pytest.mark.ci_cases("act-1")
def test_a_syncer_whose_first_listing_fails(
  proxy, commands, tmp_path, fault, code
):
  injected = proxy.inject(fault, "list-type|prefix=")
  flags = processes.live_flags(tmp_path / "run", live_store_deadline_s=2)
  exchange = f"--exchange={stores.new_s3_url(proxy.port)}"
  syncer = commands.start("syncer", *flags, exchange, workdir=tmp_path)
  assert syncer.finish() == code, syncer.explain()
  assert injected.hits and "--exchange cannot be used" in syncer.stderr
  assert (errors.ADVICE in syncer.stderr) == (code == 1)


def test_a_learner_whose_disk_is_full(commands, tmp_path):
  with processes.small_disk(tmp_path / "disk", "1m") as disk:
    processes.fill(disk / "filler")
    flags = processes.live_flags(disk / "run")
    learner = commands.start("learner", *flags, workdir=disk)
    assert learner.finish() == 1, learner.explain()
  assert "No space left on device" in learner.stderr


@pytest.mark.long
def test_a_config_file_that_needs_the_hub(proxy, commands, tmp_path):
  injected = proxy.inject(BUSY)
  environment = processes.environment(
    HF_HOME=str(tmp_path / "hub"), **processes.mock_hub_variables(proxy.port)
  )
  flags = "--config=finetune:owner/tiny", f"--workdir={tmp_path}/run"
  learner = commands.start("learner", *flags, workdir=tmp_path, env=environment)
  assert learner.finish() == 1, learner.explain()
  assert injected.hits and "hub is unavailable" in learner.stderr


@pytest.mark.long
def test_an_evaluator_outlives_an_outage_beyond_the_start_deadline(
  proxy, commands, tmp_path
):
  bucket = stores.s3_server().new_bucket()
  settings = {
    "stop_rounds": 4,
    "live_store_deadline_s": 2,
    "live_start_deadline_s": 20,
  }

  def start(role, *flags, port=0):
    workdir = tmp_path / role
    exchange = f"--exchange={stores.s3_server().url(bucket, port=port)}"
    flags = *processes.run_flags(workdir, **settings), exchange, *flags
    return commands.start(role, *flags, workdir=workdir)

  syncer = start("syncer")
  direct = TensorStoreExchange(stores.s3_server().url(bucket))
  wait_for("run", lambda: direct.get(keys.commit(0)))
  evaluator = start("evaluate", "--follow", port=proxy.port)
  results = evaluator.workdir / EVALUATIONS
  wait_for("first result", lambda: read_lines(results, []))
  # After its quiet polls, it looks for the run anew, within the deadline.
  away = proxy.inject(BUSY, "commit/0+\\b")
  wait_for(
    "end of the deadline",
    lambda: "no run was started" in evaluator.stderr,
  )
  assert away.hits and evaluator.process.poll() is None
  proxy.lift(away)
  learners = [start("learner", f"--learner={i}") for i in range(2)]
  for role in syncer, *learners, evaluator:
    assert role.finish() == 0, role.explain()
  assert read_lines(results, [])[-1]["round"] == newest_round(direct) >= 4


@pytest.mark.long
def test_a_learner_waits_for_the_store_before_it_settles_its_config(
  proxy, commands, tmp_path
):
  away = proxy.inject(BUSY)
  flags = processes.live_flags(tmp_path / "run", live_store_deadline_s=1)
  exchange = f"--exchange={stores.new_s3_url(proxy.port)}"
  learner = commands.start("learner", *flags, exchange, workdir=tmp_path)
  wait_for("two warnings", lambda: learner.stderr.count("unreachable") > 1)
  proxy.lift(away)
  wait_for("wait for the run", lambda: "waiting for" in learner.stderr)
  assert learner.process.poll() is None

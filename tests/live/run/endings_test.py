"""How runs end: queued evaluations, closed terminals and truthful summaries."""

import json
import os
import pty
import shutil
import subprocess
import sys

import pytest

from ddiloco.config.types import Exit
from ddiloco.live import eval_queue
from ddiloco.live.evaluator import run_evaluator
from ddiloco.live.run import exchanges, resolving
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.live.setup import open_setup
from ddiloco.protocol import keys
from ddiloco.report import compare, summary
from ddiloco.report.workdir import EVALUATIONS, read_evaluations
from ddiloco.sim.train import simulate
from tests.launch.commands import cut, done
from tests.live import processes
from tests.report import history
from tests.sim.small import make_config

pytestmark = pytest.mark.usefixtures("signals")


def config_until(rounds):
  return make_config(
    codec={"down": "int8"}, stop={"rounds": rounds}, eval={"every_rounds": 10}
  )


def store_of(workdir):
  return exchanges.open_exchange(workdir_lib.exchange_url(workdir, ""))


def queue_of(workdir):
  return eval_queue.Queue(store_of(workdir), config_until(42), workdir)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
  """A finished run that nobody has evaluated, and the results to expect.

  Rounds 10 and 20 are queued from shorter simulations with the same run ID.
  """
  workdir = tmp_path_factory.mktemp("endings")
  expected = {}
  for end in (10, 20, 42):
    config = config_until(end)
    code = simulate(config, workdir=workdir, store=store_of(workdir), seed=1)
    assert code is Exit.OK
    initial, *_, last = read_evaluations(workdir, [])
    expected |= {0: initial, end: last}
    (workdir / EVALUATIONS).unlink()
    if end < 42:
      queue_of(workdir).fill()
  resolving.settle_config(workdir, config, started=True)
  assert queue_of(workdir).rounds() == [10, 20]
  assert store_of(workdir).get(keys.commit(10)).value == b"swept"
  return workdir, expected


@pytest.fixture
def run(trained, tmp_path):
  return shutil.copytree(trained[0], tmp_path / "run")


def evaluate(workdir, **options):
  setup = open_setup(config_until(42), workdir=workdir)
  assert run_evaluator(setup, **options) is Exit.OK
  return {x["round"]: x for x in read_evaluations(workdir, [])}


@pytest.mark.slow
def test_rounds_that_have_expired_are_evaluated_from_the_queue(trained, run):
  results = evaluate(run)
  assert list(results) == [0, 10, 20, 42]
  for t, result in results.items():
    for key in ("params_digest", "tokens"):
      assert result[key] == trained[1][t][key]
  assert queue_of(run).rounds() == []


@pytest.mark.slow
def test_a_round_that_expired_before_its_copy_gives_way_to_the_newest(run):
  queue = queue_of(run)
  assert queue.due() == 30
  queue.fill()
  assert queue.rounds() == [10, 20, 42] and queue.due() == 50


@pytest.mark.slow
def test_a_damaged_copy_costs_only_its_evaluation(run, caplog):
  path = next((run / eval_queue.FOLDER).glob("*10.zip"))
  path.write_bytes(cut(path.read_bytes()))
  assert list(evaluate(run)) == [0, 20, 42]
  assert "round 10 cannot be evaluated" in caplog.text
  story = " ".join(summary.write(store_of(run), run)["story"])
  assert "not running for 2 of the evaluations" in story  # rounds 10 and 30


@pytest.mark.slow
@pytest.mark.parametrize(
  "limit, value", [("MODEL_BYTES_MAX", 1), ("BYTES_MAX", 1), ("FILES_MAX", 2)]
)
def test_the_queue_is_bounded(run, monkeypatch, limit, value):
  monkeypatch.setattr(eval_queue, limit, value)
  queue_of(run).fill()
  assert queue_of(run).rounds() == [10, 20]


@pytest.mark.slow
def test_the_report_counts_tokens_as_the_comparison_does(run):
  """A commit also counts tokens whose event logs are lost."""
  store_of(run).delete_prefix(f"{keys.TAPES}learner-1.")
  last = evaluate(run)[42]
  told = summary.write(store_of(run), run)
  assert told["tokens"] == last["tokens"] > told["tokens_processed"]
  tokens = f" {last['tokens']:,} "
  assert tokens in told["story"][0]
  assert tokens in compare.text(compare.read({run: store_of(run)}))


@pytest.mark.soak
def test_a_finished_run_whose_launcher_was_killed_is_evaluated(run):
  result = done("local", f"--workdir={run}")
  assert "This run is over" in result.out
  rounds = [x["round"] for x in read_evaluations(run, [])]
  assert rounds == [0, 10, 20, 42]
  assert json.loads((run / "summary.json").read_text())["eval"]["round"] == 42
  assert "evaluations" not in done("local", f"--workdir={run}").err


def test_a_learner_that_the_launcher_had_to_kill_did_not_fail(tmp_path):
  made = history.History()
  made.learner(0, at=0).join(1).step(2).step(9).stop(9).write()
  made.learner(1, at=0).join(1).step(2).write()
  history.journal(
    tmp_path,
    (0, "start", {"who": "learner 0", "pid": 1}),
    (0, "start", {"who": "learner 1", "pid": 2}),
    (20, "exit", {"who": "learner 1", "pid": 2, "code": -9, "asked": True}),
    (21, "end", {"status": "completed", "reason": ""}),
  )
  story = " ".join(summary.write(made, tmp_path)["story"])
  assert "Learner 1 was shut down at 20.0 s" in story and "fail" not in story


PRINTING = """
import pathlib, sys
from ddiloco.live.terminal import optional_output
with optional_output():
  sys.stdin.read()
  print("summary")
  print("progress", file=sys.stderr, flush=True)
  pathlib.Path(sys.argv[1]).touch()
"""


@pytest.mark.parametrize("make", [pty.openpty, os.pipe], ids=["tty", "pipe"])
def test_output_that_is_closed_changes_nothing(tmp_path, make):
  reader, writer = make()
  process = subprocess.Popen(
    [sys.executable, "-c", PRINTING, tmp_path / "report"],
    cwd=processes.ROOT,
    stdin=subprocess.PIPE,
    stdout=writer,
    stderr=writer,
  )
  os.close(reader)
  with pytest.raises(OSError):
    os.write(writer, b"\n")
  os.close(writer)
  process.communicate()
  assert process.returncode == 0 and (tmp_path / "report").exists()

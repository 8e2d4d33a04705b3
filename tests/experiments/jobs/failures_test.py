"""A study goes on past runs that fail."""

import json

import pytest

from experiments import study
from experiments._runner import catalogue, pages
from experiments._runner import failures as failures_lib
from experiments._runner.jobs.orders import RejectedInput
from tests.experiments.jobs.users import User

# Until the file `mended` exists, the rate of a run decides how it fails.
TROUBLE = """
import os, signal
from tests.sim import program

def build(config, learner, *, cache_dir):
  if not os.path.exists("mended"):
    if config.outer.learning_rate == 0.375:
      raise MemoryError("<b>80 GiB</b> | of 31")
    if config.outer.learning_rate == 0.5:
      os.kill(os.getpid(), signal.SIGKILL)
  return program.Evaluated(config, learner)
"""


@pytest.mark.slow
def test_the_other_runs_finish_and_the_same_command_retries(tmp_path):
  user = User(tmp_path, runs=3, keys={"stop.rounds": 4})
  user.write("idea/program.py", TROUBLE)
  said = user.study("--output=out", "--jobs=1", code=1)
  assert "2 run(s) failed: 0.375.0, 0.5.0." in said
  (survivor,) = user.read_runs("out")
  assert survivor["labels"] == {"outer.learning_rate": "0.625"}
  page = (user.folder / "out/study.md").read_text()
  assert "**2 run(s) failed" in page and "| 0.625 | 1 |" in page
  assert (
    "    0.375, seed 0\n"
    "      run 0.375.0 ended with 1; runs/0.375.0/log.txt:\n"
    "      MemoryError: <b>80 GiB</b> | of 31\n"
  ) in page
  assert "0.5, seed 0\n      the job of run 0.5.0 was killed" in page

  user.write("mended", "")
  assert "2 of 3 runs to do" in user.study("--output=out", "--jobs=1")
  results = json.loads((user.folder / "out/study.json").read_text())
  assert len(results["runs"]) == 3 and results["runs"][2] == survivor
  assert "failed" not in results
  assert "failed" not in (user.folder / "out/study.md").read_text()


@pytest.mark.slow
def test_a_search_ends_although_every_run_fails(tmp_path):
  user = User(tmp_path, runs=2, keys={"faults": "at round 1 stop syncer"})
  path = user.folder / "idea/study.py"
  path.write_text(
    path.read_text().replace("seeds=1", "seeds=1, tuned='outer.learning_rate'")
  )
  said = user.study("--output=out", "--jobs=1", code=1)
  assert "2 run(s) failed" in said and "Traceback" not in said
  page = (user.folder / "out/study.md").read_text()
  assert page.count("\n      the syncer was told to leave\n") == 2


def test_the_first_run_in_the_studys_order_decides_the_exit_code(tmp_path):
  of = study.Study("", {"inner.b1": (0.6, 0.9)}, [])
  runs = study.runs(of, of.tokens, 1)
  failures = failures_lib.Failures(runs, tmp_path)
  failures_lib.check(failures)
  for run, error in (runs[1], RuntimeError("x")), (runs[0], RejectedInput("y")):
    failures.add(run, error)
    with pytest.raises(failures_lib.RunsFailed) as caught:
      failures_lib.check(failures)
    assert caught.value.is_rejected == (run is runs[0])


def test_a_page_with_effects_names_a_failed_run(tmp_path):
  failed = [{"labels": {"run": "DP"}, "seed": 50, "cause": "one\r# two"}]
  for runs in [], catalogue.published("ablations")["runs"]:
    results = catalogue.published("ablations") | {
      "runs": runs,
      "failed": failed,
    }
    pages.write("ablations", results, tmp_path)
    page = (tmp_path / "ablations.md").read_text()
    assert "\n    DP, seed 50\n      one\n      # two\n" in page

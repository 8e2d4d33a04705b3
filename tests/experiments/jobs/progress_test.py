"""What a study says about its length, and about a full disk."""

import re

import pytest

from experiments import study
from experiments._runner.jobs import progress
from experiments._runner.jobs.orders import Pace
from tests.experiments.jobs.users import User
from tests.live import processes


def order(name, *budgets):
  flags = [
    ("--config=quickstart", f"--config.stop.tokens={x}") for x in budgets
  ]
  return study.make_order(study.Run({"a": name}, 0, *flags))


def test_the_estimate_counts_tokens_and_jobs():
  orders = [order("a", 10**6), order("b", 10**6), order("c", 10**6, 3 * 10**6)]
  forecast = progress.Forecast(orders)
  pace = Pace("a.0", elapsed_s=10, left_s=90)
  assert forecast.estimate_from_pace(pace, slots=1) == pytest.approx(590)
  assert forecast.estimate_from_pace(pace, slots=8) == pytest.approx(390)
  assert forecast.estimate_after("c.0", 800, slots=1) == pytest.approx(400)
  assert forecast.estimate_after("a.0", 200, slots=2) == pytest.approx(200)
  assert forecast.estimate_after("b.0", 200, slots=2) == 0


@pytest.mark.slow
def test_the_time_is_estimated_during_the_first_run(tmp_path):
  user = User(tmp_path)
  (user.notes / "dawdle").touch()
  with user.start("study", "idea/study.py", "--output=out", "--jobs=1") as ran:
    said = ""
    for line in ran.stderr:
      said += line
      if line.startswith("At the pace"):
        (user.notes / "dawdle").unlink()
  assert ran.returncode == 0, said
  expected = (
    r"The study has 2 run\(s\)\.\n.*"
    r"At the pace of the first steps of 0\.375\.0: \d+ (s|min) left\n"
    r"1 of 2: 0\.375\.0, \d+ (s|min) left\n2 of 2: 0\.5\.0\n"
  )
  assert re.search(expected, said, re.DOTALL), said


@pytest.mark.slow
def test_a_full_disk_is_named_and_the_study_then_continues(tmp_path):
  user = User(tmp_path, runs=1)
  with processes.small_disk(user.folder / "out", "8m") as disk:
    processes.fill(disk / "filler")
    said = user.study("--output=out", code=1)
    assert "the disk is full at out" in said and "Free some space" in said

    # Now the run begins, and the disk fills during its steps.
    (disk / "filler").unlink()
    (user.notes / "hold-local").touch()
    with user.start("study", "idea/study.py", "--output=out") as ran:
      processes.wait_for("a step", (user.notes / "holding").exists)
      processes.fill(disk / "filler")
      (user.notes / "hold-local").unlink()
      said = ran.communicate()[1]
    assert ran.returncode == 1 and "Traceback" not in said, said
    assert f"error: the disk is full at {disk}/runs/0.375.0" in said

    (disk / "filler").unlink()
    user.study("--output=out")
    assert user.read_runs("out")[0]["rounds"] >= 30

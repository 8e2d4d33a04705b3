"""The tutorial's commands, and the script of the own-loop page, work."""

import json
import re
import shlex
import signal
import subprocess
import sys

import pytest

from ddiloco.types import Exit
from tests.live import processes
from tests.readme_test import PAGES, ROOT, code_with

pytestmark = [pytest.mark.soak, pytest.mark.live]

TUTORIAL = "docs/tutorial.md"
DEADLINE_S = 500.0  # For each command, on a machine with no core to spare.
SMALL = (
  "--config.model.preset=dense_tiny",
  "--config.model.layers=1",
  "--config.learners.batch_size=(2,)",
  "--config.sync.num_fragments=4",
  "--config.eval.sequences=64",
  "--config.eval.every_rounds=0",
  "--config.inner.warmup=1000",
  "--config.stop.tokens=0",
)


def summary_of(workdir):
  return json.loads((workdir / "summary.json").read_text())


@pytest.mark.long
def test_the_tutorial_works_as_written(tmp_path, monkeypatch):
  runs = tmp_path / "runs"
  lines = iter(re.findall(r"^    ddiloco (.+)", PAGES[TUTORIAL], re.M))

  with processes.commands_in(tmp_path) as commands:

    def start(name, rounds=0):
      """Starts the tutorial's next command, with a small model."""
      words = [
        x.replace("=runs/", f"={runs}/") for x in shlex.split(next(lines))
      ]
      assert words[0] == name
      if rounds:
        words += [*SMALL, f"--config.stop.rounds={rounds}"]
      (workdir,) = re.findall(r"--workdir=.*/(\w+)", "\n".join(words))
      return commands.start("ddiloco.__main__", *words, workdir=runs / workdir)

    def run(name, rounds=0):
      command = start(name, rounds)
      assert command.finish(DEADLINE_S) == Exit.OK, command.explain()
      return command.stdout

    assert "held-out loss" in run("local", rounds=96)
    first = summary_of(runs / "first")
    assert first["eval"]["loss"] < first["eval"]["initial_loss"] - 1
    reference = PAGES["docs/reference/workdir.md"]
    for key in (*first, *first["badput"], *first["learners"]["0"]):
      assert f"`{key}`" in reference

    (runs / "first/report.html").unlink()
    run("report")
    report = (runs / "first/report.html").read_text()
    sections = re.findall(r"^- \*\*(.+?)\*\*", PAGES[TUTORIAL], re.M)
    assert len(sections) == 4
    for section in sections:
      assert f"<h2>{section}</h2>" in report
    assert run("sample").startswith("My fellow Americans,")

    second = start("local", rounds=1_000_000)
    processes.wait_for(
      "return of learner 1",
      lambda: processes.noted(second.workdir, "fault", "learner 1", "fault"),
      DEADLINE_S,
    )
    status = start("status")
    code = status.finish(DEADLINE_S)
    # On busy cores a learner may be slow to return, or left out of most rounds.
    # Only that may make the status fail, and it must then name the learner.
    named = re.search(
      r"^learner \d (is left out|sends no)", status.stdout, re.M
    )
    assert code == (Exit.FAILED if named else Exit.OK), status.explain()
    # So small a run may reach the fault before learner 1 has joined it.
    life = processes.noted(second.workdir, "ready", "learner 1", "incarnation")
    row = rf"^ *1 +\w+ +{life[-1]} "
    assert re.search(row, status.stdout, re.M), status.explain()
    second.process.send_signal(signal.SIGINT)
    assert second.finish(DEADLINE_S) == Exit.STOPPED, second.explain()
    stopped = summary_of(second.workdir)
    assert stopped["status"] == "stopped"

    run("local", rounds=stopped["rounds"] + 48)
    resumed = summary_of(second.workdir)
    assert resumed["status"] == "completed"
    assert resumed["run_id"] == stopped["run_id"]
    assert resumed["rounds"] >= stopped["rounds"] + 48
    (fault,) = resumed["faults"]
    assert fault["took_effect"]
    assert fault["evidence"]["exit_code"] == -signal.SIGKILL

    run("export")
    assert next(lines, None) is None

  monkeypatch.chdir(tmp_path)
  names = {}
  exec(code_with("load_file", TUTORIAL), names)
  about = json.loads((runs / "exported/export.json").read_text())
  assert about["round"] == resumed["rounds"]
  assert names["params"].keys() == about["tensors"].keys()


@pytest.mark.long
def test_two_copies_of_the_own_loop_script_train_one_model(tmp_path):
  code = code_with("runs/demo", "docs/how-to/own-loop.md")
  (tmp_path / "train.py").write_text(code)
  with processes.commands_in(tmp_path) as commands:
    for learner in "01":
      script = subprocess.Popen(
        [sys.executable, "train.py", learner],
        cwd=tmp_path,
        env=processes.environment(PYTHONPATH=str(ROOT)),
        stdout=subprocess.PIPE,
        text=True,
      )
      commands.started.append(script)
    for script in commands.started:
      output, _ = script.communicate(timeout=DEADLINE_S)
      assert script.returncode == Exit.OK
      assert float(output.removeprefix("final loss")) < 0.01  # It starts at 1.

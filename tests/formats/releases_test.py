"""Runs that the earlier releases themselves make here, from the git history."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time

import pytest

from ddiloco.checks.replay import history
from ddiloco.config.types import WIRE_FORMAT
from ddiloco.protocol import keys
from ddiloco.protocol.learner_options import Resumed
from tests.formats import runs
from tests.formats.commands_test import EARLIER, QUICKSTART, last_evaluation
from tests.launch.commands import done, launch
from tests.live import processes

pytestmark = [pytest.mark.soak, pytest.mark.live]
# Several fragments a round, and all the state that the roles can have.
STATEFUL = (
  "--config.codec.down=int8",
  "--config.codec.error_feedback",
  "--config.outer.momentum=0.5",
  # A larger rate overshoots if one learner trains while its peer still starts.
  "--config.outer.learning_rate=0.5",
  "--config.sync.num_fragments=6",
  "--config.sync.interval_steps=3",
  "--config.sync.overlap_steps=2",
)


def start(number, folder, command, *flags):
  """Starts a command of the release that wrote a format."""
  commit, source = runs.EXPECTED[number]["commit"], folder / "source"
  archive = subprocess.run(
    ["git", "archive", commit], cwd=processes.ROOT, capture_output=True
  )
  if archive.returncode:
    pytest.skip(f"this checkout's history does not reach {commit}")
  source.mkdir()
  subprocess.run(["tar", "-x"], input=archive.stdout, cwd=source, check=True)
  return subprocess.Popen(
    [sys.executable, "-m", f"launch.{command}", *QUICKSTART, *flags],
    cwd=source,
    env=processes.environment() | {"PYTHONPATH": str(source)},
    start_new_session=True,
  )


@pytest.mark.parametrize(
  "number",
  [
    *(pytest.param(n, marks=pytest.mark.long) for n in EARLIER[:-1]),
    EARLIER[-1],
  ],
)
def test_a_run_is_refused_while_it_trains_and_resumed_after_a_kill(
  number, tmp_path
):
  workdir = tmp_path / "run"
  run = runs.Stored(workdir, str(workdir / "exchange"), runs.key_file(tmp_path))
  flags = (*run.flags, *STATEFUL, "--config.stop.rounds=100000")
  old = start(number, tmp_path, "local", *flags)
  try:
    deadline_s = time.monotonic() + 600
    while not (workdir / "exchange" / keys.commit(30)).exists():
      assert time.monotonic() < deadline_s and old.poll() is None
      time.sleep(0.2)
    elsewhere = (*flags, f"--workdir={tmp_path / 'elsewhere'}", "--learner=1")
    refused = launch("learner", *QUICKSTART, *elsewhere)
    assert refused.code == 2 and "still training" in refused.err
  finally:
    journal = (workdir / "launch.jsonl").read_text().splitlines()
    pids = {json.loads(line).get("pid") for line in journal} - {None}
    old.kill()
    for pid in pids:
      with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    old.wait()
  assert not run.open().get(keys.member(1, 2))
  killed = history.load(run.open()).newest
  done("evaluate", *run.flags)  # It verifies the parameters' checksums.
  before, last = last_evaluation(workdir)["loss"], killed.round + 24
  ending = (*STATEFUL, f"--config.stop.rounds={last}")
  assert "Completed" in done("local", *run.flags, *QUICKSTART, *ending).out
  past = history.load(run.open())
  assert {life.header.format for life in past.lives} == {number, WIRE_FORMAT}
  syncer = [life for life in past.lives if life.learner is None][-1]
  assert syncer.records[0].event.digest == killed.digest
  assert past.newest.round >= last
  assert last_evaluation(workdir)["loss"] < before


@pytest.mark.parametrize("number", EARLIER)
@pytest.mark.long
def test_a_snapshot_keeps_its_open_updates(number, tmp_path):
  run = runs.Stored(tmp_path / "run", str(tmp_path / "run/exchange"))
  slow = "--config.sim.merge_s=0.5", "--config.stop.rounds=24"
  if number >= 12:  # These releases slow their rounds down for a slow merge.
    slow = "--faults=at round 15 hang syncer for 3s", slow[1]
  flags = (f"--workdir={run.workdir}", *STATEFUL, *slow)
  assert start(number, tmp_path, "simulate", *flags).wait(600) == 0
  past = history.load(run.open(), since=16)
  assert any(header.attempts for header, _ in past.base.learners.values())
  into = runs.Stored(tmp_path / "new", str(tmp_path / "new/exchange"))
  done("restore", *run.flags, "--round=16", f"--into={into.workdir}")
  lives = history.load(into.open()).lives
  assert sum(isinstance(x.records[0].event, Resumed) for x in lives) == 2
  told = json.loads(done("replay", *into.flags).out)
  assert told["matched"] == told["commits"] == 8


GEMMA4 = (
  "--config.model.preset=gemma4_12b",
  "--config.model.layers=6",
  "--config.model.head_width=8",
  "--config.model.head_width_global=16",
  "--config.model.compute_dtype=float32",
)


@pytest.mark.long
@pytest.mark.parametrize(
  "model, key, earlier, now",
  [
    (("--config.model.experts=4",), "capacity_factor", 1.25, 0.0),
    (GEMMA4, "scan_layers", False, True),
  ],
)
def test_a_model_keeps_its_earlier_defaults(model, key, earlier, now, tmp_path):
  run = runs.Stored(tmp_path / "run", str(tmp_path / "run/exchange"))
  flags = (*run.flags, *model, "--config.stop.rounds=12")
  assert start(10, tmp_path, "local", *flags).wait(900) == 0
  longer = (*QUICKSTART, *run.flags, *model, "--config.stop.rounds=18")
  asked = launch("local", *longer, f"--config.model.{key}={now}")
  assert asked.code == 2 and "cannot change on resume" in asked.err
  assert "Completed" in done("local", *longer).out
  config = json.loads((run.workdir / "config.json").read_text())
  assert config["config"]["model"][key] == earlier
  assert history.load(run.open()).newest.round == 18

"""Runs that the earlier releases themselves make here, from the git history."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time

import pytest

from ddiloco.live.exchange import TensorStoreExchange
from ddiloco.protocol import keys
from ddiloco.protocol.learner_options import Resumed
from ddiloco.protocol.learner_types import ApplyFragments, Step
from ddiloco.replay import history
from ddiloco.types import WIRE_FORMAT
from tests.formats import runs
from tests.formats.commands_test import EARLIER, QUICKSTART, replay
from tests.formats.format12_test import list_items
from tests.launch.commands import done, launch
from tests.live import processes

pytestmark = [pytest.mark.soak, pytest.mark.live]
# Several fragments a round, and all the state that the roles can have.
STATEFUL = (
  "--config.codec.down=int8",
  "--config.codec.error_feedback",
  "--config.outer.momentum=0.5",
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
  last = history.load(run.open()).newest.round + 8
  ending = (*STATEFUL, f"--config.stop.rounds={last}")
  assert "Completed" in done("local", *run.flags, *QUICKSTART, *ending).out
  assert replay(run)[0]["commits"] >= last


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
  told, _ = replay(run, "--from_round=16")
  if number != 4:  # The same processor and libraries give the same bits.
    assert told["matched"] == told["commits"] == 8
  into = runs.Stored(tmp_path / "new", str(tmp_path / "new/exchange"))
  done("restore", *run.flags, "--round=16", f"--into={into.workdir}")
  lives = history.load(into.open()).lives
  assert sum(isinstance(x.records[0].event, Resumed) for x in lives) == 2


# The sizes of `dense_tiny`. With those of `runs.TINY`, the gradient's norm has
# the same bits wherever the step sums it, so a change there would go unnoticed.
WIDER = (
  "--config.model.width=48",
  "--config.model.layers=2",
  "--config.model.heads=4",
  "--config.model.kv_heads=2",
  "--config.model.head_width=12",
  "--config.model.hidden=240",
)


def shrink_one_batch(run, number, folder):
  """Returns a copy of a run, whose log says that one step left a sample out.

  One update is then slightly wrong, and only the arrays can show it.
  """
  shutil.copytree(run.workdir, folder)
  copy = runs.Stored(folder, str(folder / "exchange"))
  raw, name = TensorStoreExchange(copy.url), keys.tape("learner-0", 1, 0)
  segment = json.loads(raw.get(name).value.partition(b"\n")[2])
  step = next(x for x in segment["records"][0][-1] if x[0] == "Step")
  config = json.loads(segment["header"]["config"])
  step[5] = config["learners"]["batch_size"][0] - 1
  raw.put(name, runs.framed(number, "tape", json.dumps(segment).encode()))
  return copy


@pytest.mark.parametrize("number", EARLIER)
@pytest.mark.long
def test_a_fresh_run_replays_bit_for_bit_before_and_after_a_resume(
  number, tmp_path, monkeypatch
):
  # With the tests' compiler flags, a replay would only compare distances.
  monkeypatch.setenv("XLA_FLAGS", "")
  run = runs.Stored(tmp_path / "run", str(tmp_path / "run/exchange"))
  same = (*STATEFUL, *WIDER)
  flags = (f"--workdir={run.workdir}", *same, "--config.stop.rounds=9")
  assert start(number, tmp_path, "simulate", *flags).wait(900) == 0
  is_exact = number != 4  # Release 0.1.0 is compared by distance.

  told, _ = replay(run)
  assert told["commits"] == 9
  if is_exact:
    assert told["deviation"] is None
    wrong = shrink_one_batch(run, number, tmp_path / "wrong")
    result = launch("replay", *wrong.flags)
    told = json.loads(result.out)
    assert (result.code, told["deviation"]) == (1, None)
    assert told["first_mismatch"]["what"] == "parameters"

  longer = ("--config.stop.rounds=15", "--config.learners.slowdown=(24.0,)")
  resumed = done("local", *run.flags, *QUICKSTART, *same, *longer)
  assert "Completed" in resumed.out
  logs = history.load(run.open()).lives
  assert {x.header.format for x in logs} == {number, WIRE_FORMAT}
  told = json.loads(done("replay", *run.flags).out)
  assert told["first_mismatch"] is None
  assert told["recomputed"] == told["commits"] == 15
  assert told["matched"] == 15 or not is_exact


@pytest.mark.long
def test_scanned_layers_with_remat_replay_bit_for_bit(tmp_path, monkeypatch):
  monkeypatch.setenv("XLA_FLAGS", "")
  run = runs.Stored(tmp_path / "run", str(tmp_path / "run/exchange"))
  flags = (f"--workdir={run.workdir}", "--config.stop.rounds=9")
  flags += ("--config.model.scan_layers=True", "--config.model.remat=True")
  flags += ("--config.model.layers=2",)
  assert start(13, tmp_path, "simulate", *flags).wait(900) == 0
  told, _ = replay(run)
  assert told["deviation"] is None and told["matched"] == told["commits"] > 0


def test_a_fresh_outage_of_format_12_replays_bit_for_bit(tmp_path, monkeypatch):
  monkeypatch.setenv("XLA_FLAGS", "")
  run = runs.Stored(tmp_path / "run", str(tmp_path / "run/exchange"))
  flags = (
    f"--workdir={run.workdir}",
    "--config.sync.num_fragments=4",
    "--config.sync.interval_steps=12",
    "--config.snapshot.every_rounds=48",
    "--config.stop.rounds=120",
    "--faults=at round 24 kill learner 1 for 1s;"
    " at round 72 kill syncer for 5s",
  )
  assert start(12, tmp_path, "simulate", *flags).wait(900) == 0
  past = history.load(run.open())
  assert past.config.codec.up == past.config.codec.down == "int4"
  assert any(x.copies for x in list_items(past, Step))
  assert any(x.kept_steps for x in list_items(past, ApplyFragments))
  assert replay(run)[0]["deviation"] is None
  assert replay(run, "--from_round=48")[0]["deviation"] is None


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
  assert replay(run)[0]["commits"] == 18

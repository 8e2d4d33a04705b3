"""A live run, a second one from its snapshot, and both again from tapes."""

import json

import pytest

from tests.launch.commands import (
  assert_user_error,
  contents,
  done,
  launch,
  list_rounds,
  replayed,
)
from tests.live.processes import environment, live_flags
from tests.sim.small import warnings

pytestmark = [pytest.mark.live, pytest.mark.soak]


@pytest.mark.long
def test_a_run_is_restored_with_one_learner_more(tmp_path, monkeypatch):
  for name, value in environment().items():
    monkeypatch.setenv(name, value)
  old, new = tmp_path / "old", tmp_path / "new"
  key = tmp_path / "key"
  key.write_bytes(b"0123456789abcdef0123456789abcdef")
  key.chmod(0o600)
  sealed = f"--run_key_file={key}"
  # With shorter steps, a busy machine throttles the run, which gives a warning.
  slow = {"learners_slowdown": "(4.0,)"}
  flags = live_flags(old, stop_rounds=90, snapshot_every_rounds=30, **slow)
  flags = (*flags, f"--config.live.checkpoints={tmp_path / 'saved'}")
  # A learner's record waits for its first checkpoint, which may outlast so
  # short a run. So only the last checkpoint is written.
  flags = (*flags, "--config.live.checkpoint_every_steps=1000000")
  done("local", *flags, sealed)

  header, *rows = done("restore", f"--workdir={old}", sealed).out.splitlines()
  assert header.split() == ["round", "tokens", "MB", "learners"]
  rows = [row for row in rows if "restore point" not in row]
  assert all(row.endswith("  0, 1") for row in rows)
  t = int(rows[0].split()[0])
  assert t in (30, 60)

  restore = ("restore", f"--workdir={old}", f"--round={t}", f"--into={new}")
  three = ("--config.learners.count=3", "--config.sync.quorum_min=3")
  assert_user_error(launch(*restore), "run_key")
  assert not new.exists() or not contents(new / "exchange")
  # All of them are needed, so that none comes too late for its snapshot.
  done(*restore, *flags, *three, sealed)
  for learner in (0, 1):
    log = (new / f"logs/learner-{learner}.log").read_text()
    assert f"continues from the snapshot of round {t}, at step" in log
    assert f"learner {learner} (start 2) joins after round {t}" in log
  log = (new / "logs/learner-2.log").read_text()
  assert "learner 2 (start 1) joins after round" in log
  assert list(tmp_path.glob("saved/restored-*/learner-0/[0-9]*"))
  summary = json.loads((new / "summary.json").read_text())
  assert (summary["status"], summary["rounds"]) == ("completed", 90)
  origin = json.loads((old / "summary.json").read_text())["run_id"][:8]
  sentence = f"It continues from the snapshot of round {t} of run {origin}."
  assert sentence in summary["story"]
  assert warnings(summary) == []
  result = replayed(new, sealed)
  assert (result["commits"], result["lives"]) == (len(list_rounds(new, t)), 4)

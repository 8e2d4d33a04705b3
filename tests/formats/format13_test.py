"""A run that release 0.6.0 wrote with grouped rounds and a faulty learner."""

import hashlib
import json

import pytest

from ddiloco.protocol.learner_types import ApplyFragments, Encode, Step
from ddiloco.protocol.tape import CommitDigest
from ddiloco.replay import history
from ddiloco.types import WIRE_FORMAT
from tests.formats import runs
from tests.formats.commands_test import replay, use_the_runs_compiler_flags
from tests.formats.format12_test import LONG, list_items
from tests.launch.commands import done
from tests.sim import runs as sim_runs

SHA256 = "28f840101d7295e5e7760790768d44fa5da9dbcbc69600eb3f25a9e673b7dee0"
CONFIG = "--config=tests/formats/grouped.py"
ROUNDS, COMMITS = 96, 35


@pytest.fixture
def run(tmp_path):
  return runs.unpack(13, tmp_path, variant="_grouped")


def test_the_run_opens_and_passes_the_history_checks(run):
  data = (runs.FOLDER / "format13_grouped.tar.gz").read_bytes()
  assert hashlib.sha256(data).hexdigest() == SHA256
  told = sim_runs.replay(run.open(), decisions_only=True)
  assert told["first_mismatch"] is None
  assert told["matched"] == told["commits"] == COMMITS
  (note,) = told["notes"]
  assert "format 13 (ddiloco 0.6.0)" in note and "history checks" in note

  # The run is only worth its space while the replay meets all of this.
  past = history.load(run.open())
  assert {len(x.contributions) for x in list_items(past, Encode)} == {1, 2, 3}
  assert {x.keeps for x in list_items(past, ApplyFragments)} == {False, True}
  assert any(x.from_merged for x in list_items(past, Step))
  assert any(x.refused for x in list_items(past, CommitDigest))
  assert any(x.limited for x in past.newest.health.learners)
  assert past.newest.epoch == 2


@pytest.mark.live
@pytest.mark.parametrize(
  "since, commits",
  [
    pytest.param(0, COMMITS, marks=pytest.mark.slow),
    pytest.param(36, 20, marks=LONG),
  ],
)
def test_the_run_is_recomputed_from_its_commands(
  run, since, commits, monkeypatch
):
  use_the_runs_compiler_flags(13, monkeypatch)
  told, said = replay(run, CONFIG, *[f"--from_round={since}"] * bool(since))
  assert told["recomputed"] == commits
  assert "from their recorded commands" in said


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.long
def test_the_run_is_reported_and_resumed(run):
  assert "Completed" in done("report", *run.flags).out
  summary = json.loads((run.workdir / "summary.json").read_text())
  assert summary["tokens_merged"] == 46_400  # as release 0.6.0 reported

  last = ROUNDS + 24
  flags = "--config.learners.slowdown=(30.0,)", f"--config.stop.rounds={last}"
  done("local", *run.flags, CONFIG, *flags)
  past = history.load(run.open())
  assert past.newest.round == last
  assert {life.header.format for life in past.lives} == {13, WIRE_FORMAT}
  told = sim_runs.replay(run.open(), decisions_only=True)
  assert told["matched"] == told["commits"] > COMMITS

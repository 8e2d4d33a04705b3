"""The progress line: both losses, the time left, and what is unusual."""

import dataclasses
import math

import pytest

from ddiloco.config import Config
from ddiloco.engine.learner.guard import make_finite
from ddiloco.protocol.coverage import Coverage
from ddiloco.protocol.guard.conduct import LOSS_UNIT, to_integer
from ddiloco.protocol.messages import (
  Change,
  Closing,
  Commit,
  Conduct,
  Course,
  Health,
  Throttle,
)
from ddiloco.report.progress import Formatter
from ddiloco.report.workdir import EVALUATIONS, append_line
from tests.live.run.monitor_test import make_commit, make_member
from tests.sim.small import make_config

CONFIG = make_config(
  learners={"count": 2},
  sync={"num_fragments": 4, "interval_steps": 8},
  stop={"rounds": 0, "tokens": 10_000},
)


def report(learner, loss, t=40, **fields):
  loss = to_integer(loss, LOSS_UNIT)
  return Conduct(learner, t, loss=loss, loss_count=1, **fields)


@pytest.fixture
def show(tmp_path):
  """Formats round 40 of a run that commits a round each second."""

  def show(*records, config=CONFIG, commit=(), **facts):
    formatter = Formatter(config, tmp_path)
    for t in range(30, 40):
      formatter.note(make_commit(t), t)
    health = Health(learners=records)
    formatter.note(make_commit(40, health=health, **dict(commit)), 40)
    return formatter.format(40, **facts)

  return show


def evaluate(workdir, **line):
  append_line(workdir / EVALUATIONS, {"unix_ns": 0, "of": "syncer"} | line)


def test_a_usual_run_has_a_short_line(show, tmp_path):
  evaluate(tmp_path, round=32, loss=1.9)
  evaluate(tmp_path, round=16, loss=2.5)  # It came late, from the queue.
  line = show(
    report(0, 2.0),
    report(1, 2.2),
    commit={"step_ns": 100},
    speed="100 tokens/s",
    members=[make_member(m, 1, merged_permille=970) for m in (0, 1)],
    coverage=Coverage(1000, 400, 0.39, 0.4, {}),
  )
  assert line == (
    "round 40, 4,000 of 10,000 tokens, loss 2.100, held-out 1.900 at round 32, "
    "100 tokens/s, 60 s left",
    0.4,
  )


def test_the_built_in_models_losses_have_their_units(show, tmp_path):
  built_in = dataclasses.replace(CONFIG, program=Config().program)
  assert "loss 5.700/token," in show(report(0, 5.7), config=built_in).text
  evaluate(tmp_path, round=32, loss=3.1, bytes_estimated=1.0)
  text = show(report(0, 5.7), config=built_in).text
  assert "loss 5.700/token, held-out ~3.100/byte at round 32" in text


@pytest.mark.parametrize("loss, has_units", [(3.1, True), (5.6, False)])
def test_an_own_program_has_units_if_its_loss_is_per_byte(
  show, tmp_path, loss, has_units
):
  others = {"loss_per_token": 5.6, "bits_per_byte": 3.1 / math.log(2)}
  evaluate(tmp_path, round=32, loss=loss, **others)
  text = show(report(0, 5.7)).text
  assert ("5.700/token" in text) == ("/byte" in text) == has_units


def test_what_is_unusual_follows(show):
  line = show(
    report(0, 2.0),
    commit={"step_ns": 100, "throttle": Throttle(300, "link", 1)},
    members=[make_member(m, 1, merged_permille=950 - 100 * m) for m in (1, 0)],
    coverage=Coverage(1000, 1500, 1.0, 1.5, {}),
  )
  assert line.text.split(" left; ")[1] == (
    "1 of 2 learners; 95%, 85% of the work merged; H = 24 (set to 8; the link "
    "of learner 1 is slow); 100% coverage, 1.50 epochs"
  )


@pytest.mark.parametrize(
  "other, expected",
  [
    (report(1, 9.0, t=31), "2.000"),  # It is dead.
    (report(1, 9.0, excluded="steer"), "2.000"),
    (report(1, 9.0, refused_round=40), "2.000"),
    (Conduct(1, 40), "2.000"),  # It reports no loss.
    (report(1, 0.0), "1.000"),
    (report(1, -3.0), "-0.5000"),
    (report(1, make_finite(math.nan) / 1000), "not finite"),
    (Conduct(1, 40, loss=-(10**400), loss_count=1), "not finite"),
  ],
)
def test_the_training_loss_is_of_the_active_learners(show, other, expected):
  assert f", loss {expected}, " in show(report(0, 2.0), other).text


def test_a_loss_is_shown_if_all_updates_are_refused(show):
  assert "loss 9.000" in show(report(0, 9.0, refused_round=40)).text


def test_no_loss_is_invented(show):
  line = show(Conduct(0, 40), Conduct(1, 40))
  assert line.text == "round 40, 4,000 of 10,000 tokens, 60 s left"


@pytest.mark.parametrize(
  "newer, expected",
  [
    ({"round": 32, "loss": math.nan}, "not finite at round 32"),
    ({"round": 32, "loss": 10**400}, "not finite at round 32"),
    ({"round": 32, "loss": 1.5, "bytes_estimated": 1.0}, "~1.500 at round 32"),
    ({"round": 16, "loss": 1234}, "1234 at round 16"),
    ({"round": 32, "loss": 1.5, "of": "learner:0"}, "2.500 at round 16"),
    ({"round": 32, "tasks": {"loss": 1.5}}, "2.500 at round 16"),
    ({"round": 32, "loss": "\x1b[2J"}, "2.500 at round 16"),
    ({"round": "\x1b[2J", "loss": 1.5}, "2.500 at round 16"),
  ],
)
def test_the_held_out_loss_is_the_merged_models_newest(
  show, tmp_path, newer, expected
):
  evaluate(tmp_path, round=16, loss=2.5)
  evaluate(tmp_path, **newer)
  with open(tmp_path / EVALUATIONS, "a") as file:
    file.write('{"unix_ns": 0, "round": 39, "loss": 1')  # still being written
  assert f", held-out {expected}, " in show().text


def test_a_run_without_a_limit_has_no_share_and_no_time_left(show):
  config = CONFIG.with_keys("stop", tokens=0)
  assert show(config=config) == ("round 40, 4,000 tokens", None)


def test_a_steered_limit_counts(show):
  change = Change(1, 38, (("stop.tokens", 5000),), (("stop.tokens", 10_000),))
  line = show(commit={"course": Course(1, (change,))})
  assert line == ("round 40, 4,000 of 5,000 tokens, 10 s left", 0.8)


def test_closing_rounds_are_named(show):
  course = Course(closing=Closing(after=38, until=38, last=46))
  assert show(commit={"course": course}).text.endswith("merging the last steps")


@pytest.mark.parametrize("tokens", [-5, 10**400])
def test_any_count_of_tokens_can_be_shown(tmp_path, tokens):
  formatter = Formatter(CONFIG, tmp_path)
  for t in range(9):
    formatter.note(Commit("run", t, 1, "", (), tokens=tokens * t), t)
  assert formatter.format(9).done == (tokens > 0)

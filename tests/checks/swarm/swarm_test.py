"""The swarm: fresh seeds for every change, and all that ever failed."""

import collections
import json
import re
import types

import pytest

from ddiloco.checks.swarm import leaving, running
from ddiloco.checks.swarm.draws import draw
from ddiloco.config import from_dict
from ddiloco.config.faults import KINDS
from ddiloco.engine.version import code_version
from tests.checks.swarm.mutants import retention_one_version_early
from tests.checks.swarm.plans import draw_only, leave_out
from tests.launch import commands

# What each of these seeds found, when it was new.
ONCE_FAILED = {
  265: "an island that began without a slice never went on",
  324: "a torn manifest took a whole snapshot's place",
  33167: "a create that had won was confirmed after its commit was swept",
  102101: "apply = own forgot where its own commit's fragments were",
  300355: "at_overlap waited for a version that was gone",
  2222: "a shard cleared another one's unfinished snapshot away",
  500146: "a learner that recovered forgot the commit it knew of",
  972903821: "a full store tore what it had whole, asked twice",
  500379: "a learner whose peers gave nothing went on from a commit long gone",
  374: "a snapshot was completed after another syncer had cleared it away",
  809: "of answers found together the same learner's always closed the round",
}
TROUBLES = (
  "crash doubled lagging late lost refused stale torn unconfirmed".split()
)


@pytest.mark.slow
@pytest.mark.parametrize(
  "seeds, all_kinds",
  [(50, False), pytest.param(400, True, marks=pytest.mark.soak)],
)
def test_fresh_seeds_show_no_violation(seeds, all_kinds):
  """Every version of the code tries seeds that no other has tried."""
  digest = code_version().partition("+")[2]
  first = int(digest, 16) % 10**9
  effects = collections.Counter()
  for seed in range(first, first + seeds):
    result = running.run_seed(seed)
    assert result.violation is None, running.describe(result)
    effects.update(result.faults)
  idle = all_kinds and {*KINDS, *TROUBLES} - effects.keys()
  assert not idle, f"never took effect: {idle}"


@pytest.mark.slow
def test_a_loop_may_leave_with_steps_that_are_already_stale(monkeypatch):
  assert running.run_seed(349699682).violation is None
  # The same run, judged as if no steps could be dropped.
  strict = types.SimpleNamespace(must_drop=lambda *_: False)
  monkeypatch.setattr(leaving, "backlog", strict)
  assert "0 of its last 27 merged" in running.run_seed(349699682).violation


@pytest.mark.slow
def test_a_loop_may_leave_with_steps_that_a_quorum_has_refused(monkeypatch):
  assert running.run_seed(807950831).violation is None
  # The same run, judged as if its update without weight had been merged.
  monkeypatch.setattr(leaving, "is_negligible", lambda _: False)
  assert "26 of its last 28 merged" in running.run_seed(807950831).violation


@pytest.mark.slow
@pytest.mark.parametrize("seed", ONCE_FAILED)
def test_what_once_failed_holds(seed, monkeypatch):
  draw_only(monkeypatch, "wide")  # as these seeds were drawn
  result = running.run_seed(seed)
  assert result.violation is None, running.describe(result)


@pytest.mark.slow
@pytest.mark.parametrize(
  "seed",
  [
    pytest.param(6820048, id="a restored run regroups its rounds"),
    pytest.param(7002049, id="a kept step follows a raised rate"),
    pytest.param(6820182, id="the guard waits for a dead learner"),
    pytest.param(6821420, id="a learner joins a damaged run after its end"),
  ],
)
def test_what_the_protocol_allows_is_no_violation(seed, monkeypatch):
  leave_out(monkeypatch, "deferred")
  result = running.run_seed(seed)
  assert result.violation is None, running.describe(result)


def test_a_history_is_the_same_in_every_process():
  """Just before an event, and at its end, where hashes are others."""
  for until, events in ((100, "99"), (10**6, "")):
    told = commands.done("swarm", "--seed=3", f"--until={until}").out
    assert told.startswith(f"seed 3, after {events}")
    assert "is alive: SyncerState(" in told
    assert told == running.show(3, None, until) + "\n"


def test_plans_differ_in_what_exists():
  plans = [draw(seed) for seed in range(40)]
  for plan in plans:
    weather = plan.weather
    assert 0 <= weather.lost < 0.1 and weather.delay_ns > 0
  assert {plan.weather.lost > 0 for plan in plans} == {True, False}
  assert {plan.crash_chance > 0 for plan in plans} == {True, False}
  assert len({plan.config.sync for plan in plans}) > 30


def test_a_given_config_is_kept():
  config = from_dict({"stop": {"rounds": 30}})
  assert draw(3, config).config is config


def test_a_violation_tells_how_to_see_it_again(monkeypatch, capsys):
  retention_one_version_early(monkeypatch)
  result = next(r for r in map(running.run_seed, range(20)) if r.violation)
  found = running.run(result.seed, 1, arguments=["--config=c.py"])
  text = capsys.readouterr().out
  assert found["violations"] == 1 and result.violation in text
  command = f"ddiloco swarm --config=c.py --seeds=1 --seed={result.seed}"
  assert "one of the newest two" in text
  assert f"reproduce: {command}\n" in text and code_version() in text
  assert f"{command} --until={result.transitions + 1}" in text
  assert re.search(r"syncer/\d", text) and "Committed(" in text
  assert "plan: " in text
  before = running.run_seed(result.seed, until=result.transitions + 1)
  assert before.violation is None
  assert before.transitions == result.transitions


def test_no_progress_says_who_is_missing(monkeypatch):
  monkeypatch.setattr(running, "_LIVENESS_EVENTS", 1)
  result = running.run_seed(0)
  assert "no progress: 1 events after the last fault" in result.violation


def test_the_command_counts_and_says_so(tmp_path):
  output = tmp_path / "swarm.json"
  found = commands.done("swarm", "--seeds=5", "--seed=3", f"--output={output}")
  assert "5 of 5 seeds" in found.out
  told = json.loads(output.read_text())
  assert (told["seeds"], told["first_seed"], told["violations"]) == (5, 3, 0)
  assert told["events"] > 1000 and told["events_per_s"] > 0
  assert sum(told["faults"].values()) > 10


def test_an_interrupted_swarm_tells_what_it_found(monkeypatch, capsys):
  results = iter([running.run_seed(1), running.run_seed(2)])

  def run_seed(seed, *, config):
    result = next(results, None)
    if result is None:
      raise KeyboardInterrupt
    return result

  monkeypatch.setattr(running, "run_seed", run_seed)
  found = running.run(1, 10)
  assert (found["seeds"], found["violations"]) == (2, 0)
  assert found["events"] > 0
  told = capsys.readouterr().out
  assert told == "interrupted: 2 of 10 seeds, 0 violations\n"

"""The launcher's and the evaluator's lines, whole or torn."""

import json

import pytest
from msgspec.structs import replace

from ddiloco.report import workdir
from tests.protocol.tape_test import HEADER
from tests.report.history import UNIX_NS, journal, killed_run, s


def read(path):
  warnings = []
  return workdir.read_sessions(path, warnings), warnings


def test_sessions_processes_and_faults(tmp_path):
  killed_run(tmp_path)
  (session,), warnings = read(tmp_path)
  assert not warnings
  assert (session.status, session.ended_ns) == ("completed", UNIX_NS + s(10.2))
  lives = [p for p in session.processes if p.who == "learner 1"]
  exits = [(p.exited_ns - UNIX_NS, p.code) for p in lives]
  assert exits == [(s(6), -9), (s(10.1), 0)]
  for at, began in ((0, []), (8, [lives[1]])):
    header = replace(HEADER, started_unix_ns=UNIX_NS + s(at))
    assert [p for p in lives if p.began_ns("learner 1", header)] == began
  (fault,) = session.faults
  assert session.fault_ns(fault, {}) == UNIX_NS + s(6)


def test_an_end_or_a_second_start_begins_a_session(tmp_path):
  start = (0, "start", {"who": "syncer", "pid": 1})
  end = (1, "end", {"status": "stopped", "reason": "SIGINT"})
  journal(tmp_path, start, end, start, start)
  sessions, _ = read(tmp_path)
  assert [x.status for x in sessions] == ["stopped", "", ""]


@pytest.mark.parametrize(
  "line", ["{", "[1]", '{"what": "start"}', '{"unix_ns": "x"}', "\x00", "[" * 9]
)
def test_a_bad_line_costs_only_itself(line, tmp_path):
  path = tmp_path / "launch.jsonl"
  good = json.dumps({"unix_ns": 1, "what": "start", "who": "syncer"})
  path.write_text(f"{good}\n{line}\n\n{good}\n")
  warnings = []
  assert len(workdir.read_lines(path, warnings)) == 2
  assert warnings == ["launch.jsonl: line 2 is damaged; left out"]


@pytest.mark.parametrize("before", ["", "a\n", "a\ntorn"])
def test_a_torn_line_does_not_take_the_next_one_along(before, tmp_path):
  path = tmp_path / "eval.jsonl"
  path.write_text(before)
  for n in (1, 2):
    workdir.append_line(path, {"unix_ns": n})
  found = workdir.read_lines(path, [])
  assert [line["unix_ns"] for line in found] == [1, 2]
  assert path.read_text().startswith(before)


def test_strange_values_do_not_stop_a_report(tmp_path):
  journal(
    tmp_path,
    (0, "start", {"who": ["x"], "pid": {}}),
    (1, "exit", {"who": "y", "code": "z"}),
    (2, "fault", {"fault": 3, "evidence": [], "took_effect": True}),
    (3, "fault", {"fault": {"for": "x"}, "evidence": {"at_round": {}}}),
    (4, "what", {}),
    (5, "end", {"status": 3, "reason": None}),
  )
  (session,), _ = read(tmp_path)
  first, second = session.faults
  assert session.fault_ns(first, {}) == first["unix_ns"]
  assert session.fault_ns(second, {}) == second["unix_ns"]


def test_when_a_pause_began(tmp_path):
  fault = {"what": "pause", "for": {"s": 2}}
  line = {"who": "syncer", "fault": fault, "evidence": {}}
  journal(tmp_path, (9, "fault", line))
  (session,), _ = read(tmp_path)
  assert session.fault_ns(session.faults[0], {}) == UNIX_NS + s(7)


def test_evaluations_are_the_syncers_newest_of_each_round(tmp_path):
  line = {"unix_ns": 1, "tokens": 1}
  lines = [
    line | {"round": 4, "loss": 2.0},
    line | {"round": 0, "loss": 5.0},
    line | {"round": 4, "loss": 1.5, "of": "syncer"},
    line | {"round": 8, "loss": "x"},
    line | {"round": 4, "loss": 3.0, "of": "learner:0"},
    {"unix_ns": 1, "of": "syncer", "round": 4, "tasks": {"piqa/acc": 0.5}},
  ]
  path = tmp_path / "eval.jsonl"
  path.write_text("".join(json.dumps(line) + "\n" for line in lines))
  warnings = []
  found = workdir.read_evaluations(tmp_path, warnings)
  assert [(e["round"], e["loss"]) for e in found] == [(0, 5.0), (4, 1.5)]
  (warning,) = warnings
  assert "round 8" in warning

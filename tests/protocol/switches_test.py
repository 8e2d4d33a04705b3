"""The switches for earlier releases' decisions are accepted, and ignored."""

import ast
import functools

from tests.layering_test import ROOT
from tests.protocol import golden_test
from tests.protocol.scenario import make_rules, plain_log

SWITCHES = {
  "bounded_backlog",
  "judges_by_peers",
  "limits_updates",
  "finds_pace",
}


def test_no_code_of_the_protocol_reads_a_switch():
  paths = sorted((ROOT / "ddiloco/protocol").rglob("*.py"))
  readers = [
    f"{path.name}:{node.lineno}"
    for path in paths
    for node in ast.walk(ast.parse(path.read_text("utf-8")))
    if (isinstance(node, ast.Attribute) and node.attr in SWITCHES)
    or (isinstance(node, ast.Constant) and node.value in SWITCHES)
  ]
  assert paths and not readers


def test_turning_them_off_changes_no_decision(monkeypatch):
  scenarios = golden_test.learner, golden_test.syncer
  usual = [plain_log(scenario().log) for scenario in scenarios]
  off = functools.partial(make_rules, **dict.fromkeys(SWITCHES, False))
  monkeypatch.setattr(golden_test, "make_rules", off)
  assert [plain_log(scenario().log) for scenario in scenarios] == usual

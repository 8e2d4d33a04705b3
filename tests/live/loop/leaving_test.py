"""What a script is told, and what the run gets, when its loop ends."""

import json

import pytest

import ddiloco
from tests.live.own_loop import SETTINGS, params, train

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(name="run", scope="module")
def run_fixture(tmp_path_factory):
  """A run that a loop has left before its stop, and its summary then."""
  folder, stop = tmp_path_factory.mktemp("run"), {"tokens": 10**9}
  with ddiloco.join(folder, params(1.0), learner=0, stop=stop, **SETTINGS) as x:
    train(x, x.params, 8)
  return folder, json.loads((folder / "summary.json").read_text())


def test_the_report_says_that_the_loops_ended(run):
  _, summary = run
  assert summary["reason"] == "the loops ended"
  assert "Reason: the loops ended." in summary["story"]

"""A user's study that is made from a shipped one means the same."""

import pytest
from ddiloco._experiments._runner import catalogue, verdicts

from ddiloco._experiments import study


@pytest.fixture(autouse=True)
def restore_search_path(tmp_path, monkeypatch):
  monkeypatch.syspath_prepend(tmp_path)


def derive(folder, name):
  path = folder / "mine.py"
  path.write_text(f"from experiments.studies.{name} import STUDY\n")
  return catalogue.load(str(path))[0]


@pytest.mark.parametrize(
  "name", ["ablations", "headline_1m", "ordinary", "own_script"]
)
def test_its_claims_have_the_same_values_and_verdicts(tmp_path, name):
  results = catalogue.published(name)
  ours, shipped = derive(tmp_path, name), catalogue.load(name)[0]
  for claim, original in zip(ours.claims, shipped.claims, strict=True):
    assert type(claim) is not type(original)
    assert verdicts.assess(results, claim) == verdicts.assess(results, original)
    assert verdicts.bound(claim) == verdicts.bound(original)


def test_its_runs_may_end_before_their_drawn_faults(tmp_path):
  ours = derive(tmp_path, "ablations")
  failing = {"failures": ours.grid["run"]["failures"]}
  (run,) = study.runs(ours._replace(grid={"run": failing}), ours.tokens, 1)
  assert isinstance(run, study._RunWithDrawnFaults)

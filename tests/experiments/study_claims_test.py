"""A claim's bound is fixed before its run, and not with its result."""

import json
import pathlib
import shutil
import subprocess

import pytest

from experiments._runner import catalogue, pages, verdicts
from experiments._runner import claims as claims_lib

ROOT = pathlib.Path(__file__).parents[2]
RESULTS = "experiments/results"
REGISTER = f"{RESULTS}/claims.json"
needs_git = pytest.mark.skipif(not shutil.which("git"), reason="needs git")


def git(root, *arguments, check=True):
  return subprocess.run(
    ["git", "-C", root, "-c", "safe.directory=*", *arguments],
    capture_output=True,
    text=True,
    check=check,
  ).stdout


def stored(root, commit, path):
  """A commit's JSON file; None if the file or the commit is not there."""
  text = git(root, "show", f"{commit}:{path}", check=False)
  return json.loads(text) if text else None


def violations(root):
  """The commits that fit claims to results, since claims are registered."""
  added = git(root, "log", "--format=%H", "--diff-filter=A", "--", REGISTER)
  if not added:
    return []
  since = f"{added.split()[-1]}..HEAD"
  log = git(
    root,
    *("log", "--no-merges", "--no-renames", "--diff-filter=AM", "--name-only"),
    *("--format=%x00%H", since, "--", f"{RESULTS}/*.json"),
  )
  found = []
  for commit, *paths in map(str.split, log.split("\0")[1:]):
    before = stored(root, f"{commit}^", REGISTER)
    after = stored(root, commit, REGISTER)
    for path in paths if before and after else ():
      name = pathlib.Path(path).stem
      if name not in after:
        continue
      old, new = (stored(root, x, path) or {} for x in (f"{commit}^", commit))
      more = [
        x for x in new.get("claims", []) if x not in old.get("claims", [])
      ]
      if old.get("runs") == new["runs"]:
        if more:
          found.append(f"{commit[:7]} records claims for old runs of {name}")
      elif before.get(name) != after[name]:
        found.append(f"{commit[:7]} changes the claims and runs of {name}")
      elif any(x not in after[name] for x in more):
        found.append(f"{commit[:7]} records unregistered claims of {name}")
  return found


@needs_git
def test_no_commit_changes_a_bound_together_with_its_result():
  if not (ROOT / ".git").exists() or not git(ROOT, "rev-list", "-1", "HEAD^@"):
    pytest.skip("this copy of the source has no history")
  assert violations(ROOT) == []


def claims(*bounds):
  return [{"of": {}, "what": "loss", "below": x} for x in bounds]


def commit(root, *, bound=None, loss=None, recorded=()):
  (root / RESULTS).mkdir(parents=True, exist_ok=True)
  register = {"other": []} | ({"a": claims(bound)} if bound else {})
  (root / REGISTER).write_text(json.dumps(register))
  if loss:
    results = {"claims": claims(*recorded), "runs": [{"loss": loss}]}
    (root / RESULTS / "a.json").write_text(json.dumps(results))
  git(root, "init", "--quiet")
  git(root, "add", "--all")
  who = "-c", "user.name=Test", "-c", "user.email=test@example.com"
  git(root, *who, "-c", "commit.gpgsign=false", "commit", "-nm", "Change")


@needs_git
@pytest.mark.parametrize(
  "steps, problem",
  [
    ([{"bound": 1}, {"bound": 1, "loss": 2, "recorded": [1]}], ""),
    ([{"bound": 1}, {"bound": 1, "loss": 2}, {"bound": 3}], ""),
    ([{"bound": 1, "loss": 2, "recorded": [1]}], "the claims and runs of a"),
    ([{"bound": 1}, {"bound": 3, "loss": 2}], "the claims and runs of a"),
    ([{"bound": 1}, {"bound": 1, "loss": 2, "recorded": [3]}], "unregistered"),
    (
      [
        {"bound": 1},
        {"bound": 1, "loss": 2, "recorded": [1]},
        {"bound": 3},
        {"bound": 3, "loss": 2, "recorded": [3]},
      ],
      "claims for old runs of a",
    ),
  ],
)
def test_the_history_check_finds_fitted_bounds(tmp_path, steps, problem):
  for step in {}, *steps:
    commit(tmp_path, **step)
  found = violations(tmp_path)
  assert len(found) == bool(problem)
  assert all(problem in line for line in found)


@needs_git
def test_a_shallow_clone_is_checked_as_far_as_it_goes(tmp_path):
  origin = tmp_path / "origin"
  for step in {}, {"bound": 1}, {"bound": 3, "loss": 2}:
    commit(origin, **step)
  for depth in 1, 2:
    clone = tmp_path / str(depth)
    git(tmp_path, "clone", f"--depth={depth}", origin.as_uri(), clone)
    assert len(violations(clone)) == depth - 1


@pytest.mark.parametrize(
  "change, is_late",
  [
    ({"text": "In other words"}, False),
    ({"below": 7}, True),
    ({"over": {"model.compute_dtype": "bfloat16"}}, True),
  ],
)
def test_a_page_marks_a_claim_that_changed_after_its_run(
  monkeypatch, change, is_late
):
  of, text = catalogue.load("precision")
  results, claim = catalogue.published("precision"), of.claims[0]
  assert claims_lib.is_fixed(results, claim)
  changed = of._replace(claims=[claim._replace(**change)])
  monkeypatch.setattr(catalogue, "load", lambda name: (changed, text))
  assert (verdicts.LATE in pages.page("precision", results)) == is_late

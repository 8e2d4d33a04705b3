"""`ddiloco study --extend` with the published runs of an earlier release."""

import json
import re
import shutil

import pytest

from ddiloco.loop import place
from experiments import study
from experiments._runner import catalogue, kept_runs, pages, points
from tests.experiments.study_command_test import commands

pytestmark = pytest.mark.slow

# It replaces the study `precision`, the release and the training.
RELEASE = """
import pathlib, ddiloco
ddiloco.__version__ = {version!r}
from ddiloco._experiments._runner import catalogue, run_flags
from ddiloco._experiments import study
from ddiloco._experiments._runner.paper import index
from ddiloco._experiments.studies import precision
from ddiloco.config.recipe import choices
from ddiloco.engine.version import code_version

def execute(folder, wanted, *_, **__):
  for run in wanted:
    print("made", run.name)
    config = run_flags.resolve(run.arguments)
    yield dict(
      labels=run.labels, seed=run.seed, told=run.told, recipe=choices(config),
      code_version=code_version(), loss=1 + abs(config.inner.clip_norm - 2),
    )

study.execute, index.publish = execute, lambda folder: None
catalogue.RESULTS = pathlib.Path("published")
arms = {{
  "plain": {{}},
  "failing": {{"faults": lambda seed: f"at {{seed + 1}}s kill learner 1"}},
  "coded": {{"codec.up": "int8"}},
}}
fields = dict(grid={{"run": arms}}, claims=[])
{change}
precision.STUDY = study.Study("", **fields)
"""
PUBLISH = "precision --output=out --publish"
EXTEND = f"{PUBLISH} --extend"
# The published results lack this key, because all runs had its default.
NEW_DEFAULT = "for x in 'plain', 'coded': arms[x]['inner.eps'] = 1e-6"


def run(folder, line, change="", version="0.9.0", code=0):
  """Returns the command's output, which ends with the page."""
  (folder / "published").mkdir(exist_ok=True)
  shutil.rmtree(folder / "out", ignore_errors=True)
  before = RELEASE.format(version=version, change=change)
  ((found, text),) = commands(folder, line, before=before)
  assert found == code, text
  return text


def list_made(text):
  return [x.split()[1] for x in text.splitlines() if x.startswith("made ")]


def read(folder):
  return json.loads((folder / "published/precision.json").read_text())


def list_runs(folder, arm):
  """Returns the seed, the release and the mark of each published run."""
  return [
    (x["seed"], kept_runs.name_release(x), x.get("kept", False))
    for x in read(folder)["runs"]
    if x["labels"] == {"run": arm}
  ]


def old(*seeds):
  return [(seed, "0.8.0", True) for seed in seeds]


def new(*seeds):
  return [(seed, "0.9.0", False) for seed in seeds]


@pytest.fixture(scope="module")
def earlier(tmp_path_factory):
  folder = tmp_path_factory.mktemp("earlier")
  run(folder, PUBLISH, version="0.8.0")
  return folder


@pytest.fixture
def folder(earlier, tmp_path):
  shutil.copytree(earlier / "published", tmp_path / "published")
  return tmp_path


def test_a_new_arm_is_published_beside_the_marked_earlier_ones(folder):
  before = read(folder)
  line = f"{EXTEND} --only=run=added --first_seed=1 --seeds=2"
  text = run(folder, line, "arms['added'] = {'codec.up': 'f32'}")
  assert list_made(text) == ["added.1", "added.2"]
  assert list_runs(folder, "added") == new(1, 2)
  after = read(folder)
  assert all(x | {"kept": True} in after["runs"] for x in before["runs"])
  assert after["command"] == before["command"]
  assert "| plain | 3 | 2.0000 |" in text and "| added | 2 | 2.0000 |" in text
  assert "Earlier releases made 9 of these 11 runs" in text
  assert "(now " not in text


def test_runs_with_other_settings_are_never_averaged(folder):
  change = f"{NEW_DEFAULT}\nfields['claims'] = "
  change += "[study.loss_over('run', 'coded', 'plain', below=1)]"
  text = run(folder, f"{EXTEND} --only=run=plain --seeds=1", change)
  assert list_runs(folder, "plain") == new(0)
  assert '"plain" loses all of its published runs' in text
  # A second command still knows what the kept arm was measured with.
  again = run(folder, f"{EXTEND} --only=run=failing --seeds=1", change)
  for page in text, again:
    assert "| coded | 3 | 2.0000 |" in page
    assert 'The runs of "coded" had `inner.eps=1e-08` (now 1e-06).' in page
    assert "the runs also differ in: inner.eps 1e-08 vs. 1e-06" in page
    assert "| plain | 1 | 2.0000 |" in page
  assert list_runs(folder, "coded") == old(0, 1, 2)
  assert list_runs(folder, "failing") == new(0) + old(1, 2)
  assert "| failing | 3 | 2.0000 |" in again and "made 5 of these 7" in again


def test_without_only_the_missing_and_the_changed_runs_are_made(folder):
  change = "arms['coded']['codec.up'] = 'f32'\ndel arms['plain']"
  text = run(folder, f"{EXTEND} --first_seed=2 --seeds=2", change)
  assert sorted(list_made(text)) == ["coded.2", "coded.3", "failing.3"]
  assert list_runs(folder, "failing") == old(0, 1, 2) + new(3)
  assert list_runs(folder, "coded") == new(2, 3)
  assert not list_runs(folder, "plain") and '"plain" is dropped' in text


def test_a_special_key_counts_as_a_setting(folder):
  change = "arms['coded']['--compute'] = 'none'"
  for _ in range(2):
    text = run(folder, f"{EXTEND} --only=run=plain", change)
    assert "\"coded\" had `--compute=''` (now none)." in text


def test_a_claim_that_kept_runs_decide_is_late(folder):
  change = "fields['claims'] = [study.loss_over('run', x, 'plain', below=1) "
  change += "for x in ('failing', 'coded')]"
  run(folder, f"{EXTEND} --only=run=coded", change)
  assert [x["of"] for x in read(folder)["claims"]] == [{"run": "coded"}]


def test_a_search_goes_on_from_kept_runs(tmp_path):
  change = "fields |= dict(grid={'inner.clip_norm': (1, 2, 3, 4)}, seeds=1, "
  change += "tuned='inner.clip_norm')"
  run(tmp_path, PUBLISH, change, version="0.8.0")
  assert list_made(run(tmp_path, f"{EXTEND} --seeds=2", change)) == ["2.1"]


def test_a_part_is_not_published_if_the_rest_would_be_lost(tmp_path):
  run(tmp_path, PUBLISH, version="0.6.0")
  before = read(tmp_path)
  for line, reason in (PUBLISH, "add --extend"), (EXTEND, "too old"):
    assert reason in run(tmp_path, f"{line} --only=run=plain", code=1)
  assert read(tmp_path) == before


def test_the_headlines_learners_have_the_defaults():
  of, results = (
    catalogue.load("headline_1m")[0],
    catalogue.published("headline_1m"),
  )
  changed = kept_runs.list_changes(kept_runs.note_changes(of, results))
  learners = (("run", "16 restarting learners"),)
  assert (
    learners in points.by_point(results, "loss") and learners not in changed
  )
  ours = study.config_of(study.runs(of, of.tokens, 1)[0].arguments)
  joined = place.new_config({})
  assert (ours.outer, ours.merge, ours.codec) == (
    joined.outer,
    joined.merge,
    joined.codec,
  )
  for key in "interval_steps", "warmup_steps", "outlier_factor", "peer_factor":
    assert getattr(ours.sync, key) == getattr(joined.sync, key)


def test_the_page_compares_kept_runs_with_the_study_of_today(monkeypatch):
  (of, text), results = catalogue.load("rates"), catalogue.published("rates")
  assert "`inner.eps" not in pages.page("rates", results)
  changed = of._replace(keys={"inner.eps": 1e-6})
  monkeypatch.setattr(catalogue, "load", lambda name: (changed, text))
  page = pages.page("rates", results)
  assert re.search(r"of 15 rows had .*`inner.eps=1e-08` \(now 1e-06\)", page)

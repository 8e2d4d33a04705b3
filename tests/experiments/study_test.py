"""Studies: what they run, what they conclude, and that they are taken up."""

import json
import re
import subprocess
import sys
from xml.etree import ElementTree

import numpy as np
import pytest

from ddiloco.config import from_dict
from experiments import study
from experiments._runner import (
  catalogue,
  claims,
  kept_runs,
  overview,
  pages,
  run_flags,
  verdicts,
)
from experiments._runner import labels as labels_lib
from experiments._runner.paper import index as paper_index
from experiments.parity import config as parity_config
from experiments.study import Claim

STUDIES = catalogue.names()


def results(losses):
  """Results with a loss for each label of axis `a` and each seed."""
  runs = [
    {"labels": {"a": label, "b": b}, "seed": seed, "loss": loss}
    for (label, b), values in losses.items()
    for seed, loss in enumerate(values)
  ]
  return {"command": "python", "runs": runs}


def test_an_interval_covers_the_mean_as_often_as_it_says():
  rng = np.random.default_rng(0)
  covered = 0
  for _ in range(400):
    found = verdicts.interval(list(rng.normal(3.0, 2.0, size=4)))
    covered += found.low <= 3.0 <= found.high
  assert 0.92 * 400 < covered < 0.98 * 400


def test_one_seed_has_no_interval():
  found = verdicts.interval([1.5])
  assert (found.mean, found.low, found.high, found.n) == (1.5, 1.5, 1.5, 1)
  assert "one seed" in str(found)


def test_gaps_are_paired_by_seed():
  """Seeds differ by far more than the variants do."""
  baseline = {0: 1.0, 1: 2.0, 2: 4.0, 9: 7.0}
  values = {0: 1.02, 1: 2.04, 2: 4.08, 5: 1.0}
  found = verdicts.gap_percent(values, baseline)
  assert found.n == 3
  assert found.mean == pytest.approx(2.0)
  assert found.high - found.low < 1e-9
  with pytest.raises(ValueError, match="no seed"):
    verdicts.gap_percent({1: 1.0}, {2: 1.0})


@pytest.mark.parametrize(
  "below, above, state",
  [
    (2, -9, verdicts.HOLDS),
    (9, 0.5, verdicts.HOLDS),
    (0.7, -9, verdicts.FAILS),
    (9, 2, verdicts.FAILS),
    (1.1, -9, verdicts.NOISE),
  ],
)
def test_a_claim_holds_if_its_whole_interval_does(below, above, state):
  """One is 1% over the other, more or less, each at its best."""
  measured = results(
    {
      ("x", "1"): (9.0, 9.0, 9.0),
      ("x", "2"): (1.01, 2.024, 2.9997),
      ("y", "1"): (1.0, 2.0, 2.97),
      ("y", "2"): (9.0, 9.0, 9.0),
    }
  )
  claim = Claim("", {"a": "x"}, over={"a": "y"}, below=below, above=above)
  assert verdicts.judge(measured, claim) == ("1.07% (0.78 to 1.35)", state)


@pytest.mark.parametrize("below, side", [(1.5, "holds"), (0.5, "fails")])
def test_an_undecided_claim_says_where_its_mean_lies(below, side):
  measured = results({("x", "1"): (1.0, 1.01, 1.02), ("y", "1"): (1, 1, 1)})
  claim = Claim("", {"a": "x"}, over={"a": "y"}, below=below)
  assert verdicts.judge(measured, claim)[1] == verdicts.NOISE
  assert verdicts.assess(measured, claim).verdict == f"mean {side}, too few seeds"


def test_a_claim_can_compare_two_gaps():
  measured = results(
    {
      ("near", "1"): (1.1, 2.4, 3.2),
      ("far", "1"): (1.4, 3.6, 3.8),
      ("base", "1"): (1.0, 2.0, 3.0),
    }
  )
  near, far, base = ({"a": x} for x in ("near", "far", "base"))
  claim = Claim("", near, over=far, gap_to=base, below=50)
  assert verdicts.judge(measured, claim) == ("25.00% (25.00 to 25.00)", "holds")
  inverted = claim._replace(over=base, gap_to=far)
  assert verdicts.judge(measured, inverted)[0] == "no gap to compare with"


@pytest.mark.parametrize("loss, percent", [(3, 0), (2.5, -50), (2, -75)])
def test_the_time_to_equal_loss_is_interpolated_in_log_tokens(loss, percent):
  """Four times the tokens lower the other method's loss from 3 to 2."""
  arms = {"ours": (loss, 9, 60), "short": (3, 100, 60), "long": (2, 400, 1)}
  runs = [
    {"labels": {"a": name}, "seed": 0, "loss": x, "tokens": n, "virtual_s": s}
    for name, (x, n, s) in arms.items()
  ]
  ours, short, long = (run["labels"] for run in runs)
  claim = claims.EqualLossClaim("", ours, over=short, gap_to=long, below=0)
  assert verdicts.assess({"runs": runs}, claim).mean == pytest.approx(percent)

  class AtHalfTheSpeed(claims.EqualLossClaim):
    speed_of = {"a": "slow"}

  claim = AtHalfTheSpeed(*claim)
  assert verdicts.judge({"runs": runs}, claim)[1] == verdicts.MISSING
  runs.append(
    {"labels": claim.speed_of, "seed": 0, "tokens": 200, "virtual_s": 240}
  )
  halved = (100 + percent) / 2 - 100
  assert verdicts.assess({"runs": runs}, claim).mean == pytest.approx(halved)


def test_a_sweep_goes_past_its_best_value_which_later_seeds_take():
  axis, losses = "outer.learning_rate", {}
  grid = {"learners.count": (2, 4), axis: (1, 2, 3, 4, 5)}
  runs = study.runs(study.Study("", grid, []), [100_000], 2)
  truth = (9, np.nan, 1, None, 9) + (9, 4, 3, 2, 1)
  while needed := study.sweep(runs, axis, losses):
    losses |= {run.told: truth[runs.index(run)] for run in needed}
  kept = " ".join(run.name for run in study.best(runs, axis, losses))
  assert kept == "2-2.0 2-3.0 2-4.0 4-2.0 4-3.0 4-4.0 4-5.0 2-3.1 4-5.1"


def test_a_claim_about_runs_that_were_not_made_says_so():
  measured = results({("x", "1"): (1.0,)})
  for runs in (None, measured):
    claim = Claim("", {"a": "x"}, over={"a": "z"}, below=1)
    assert verdicts.judge(runs, claim) == ("", verdicts.MISSING)


@pytest.mark.parametrize("variant", parity_config.VARIANTS)
def test_variants_of_parity_are_legal_and_train_on_the_same_batch(variant):
  config = from_dict(parity_config.get_config(variant).to_dict())
  sizes = config.learners.batch_size * config.learners.count
  assert sum(sizes) == study.GLOBAL_BATCH


@pytest.mark.slow
@pytest.mark.parametrize("name", STUDIES)
def test_runs_of_a_study_are_legal_and_its_claims_are_about_them(name):
  of, text = catalogue.load(name)
  source = (catalogue.RESULTS / f"../studies/{name}.py").read_text("utf-8")
  assert len(source.partition(text)[2].splitlines()[2:]) <= 40  # below its text
  runs = study.runs(of, of.tokens, of.seeds)
  assert len({run.name for run in runs}) == len(runs)
  for run in () if of.commit or of.live else runs[: len(runs) // of.seeds]:
    config = run_flags.resolve(run.arguments)
    sizes = config.learners.batch_size
    batch = sum(sizes * (config.learners.count // len(sizes)))
    # Three learners share 30, or 48 questions about images. In some studies
    # each brings a batch of its own.
    if config.init.path:  # a released model, which is large for a CPU
      assert batch == 4
    elif name == "headline_1m":
      assert batch == config.sim.step_s * 64  # on equal hardware
    elif machines := re.search(r"(\d) of 8 machines", str(run.labels)):
      assert batch == study.GLOBAL_BATCH * int(machines[1]) / 8
    elif name.startswith("unlike") and "languages" in str(run.labels):
      assert batch == 16  # That corpus is small.
    elif name == "drawn_faults":
      assert sizes in ((4,), (8,))  # of the built-in model, and of the others
    else:
      assert batch in (study.GLOBAL_BATCH, 30, 48) or sizes == (8,)
  for claim in of.claims:
    for labels in (claim.of, claim.over or claim.of, of.baseline):
      assert any(labels.items() <= run.labels.items() for run in runs), claim


def test_published_pages_are_made_from_the_published_results(tmp_path):
  """`ddiloco study --publish` makes them anew."""

  def read(path):
    """A picture's coordinates depend on the release of Matplotlib."""
    if path.suffix == ".svg":
      return [x.text for x in ElementTree.parse(path).findall(".//{*}text")]
    return path.read_text("utf-8")

  paper_index.publish(tmp_path)
  shown = {x.stem for x in tmp_path.glob("*.md")} & {*STUDIES}
  assert "ablations" in shown and len(shown) <= 15
  for path in tmp_path.iterdir():
    assert read(path) == read(catalogue.RESULTS / path.name), path
  stored = {x.name for x in catalogue.RESULTS.iterdir() if x.suffix != ".json"}
  assert stored <= {x.name for x in tmp_path.iterdir()}


@pytest.mark.parametrize("name", labels_lib.NAMES)
def test_displayed_names_are_of_the_grid_and_keep_runs_apart(name):
  of, names = catalogue.load(name)[0], labels_lib.NAMES[name]
  runs = study.runs(of, of.tokens, 1)
  words = {x for run in runs for label in run.labels.items() for x in label}
  assert names.keys() <= words
  assert len({names.get(x, x) for x in words}) == len(words)


def test_a_page_shows_plain_names_and_names_the_paper():
  page = pages.page("participation", catalogue.published("participation"))
  assert "of the [Decoupled DiLoCo paper]" in page
  assert ":\n\n    ddiloco study participation --output=" in page
  assert "| 3 equal learners |" in page and "| 3 equal |" not in page


def test_claims_are_worded_from_their_labels_unless_they_have_a_text():
  usual = study.loss_over("H", 48, 24, {"way": "decoupled"}, below=1)
  timed = labels_lib.worded("geo", usual.about("virtual_s", "time"))
  assert timed.text == 'time of "H = 48" vs. "H = 24" (4 learners)'
  for own in usual._replace(text="mine"), Claim("", {"a": ""}, {"a": "b"}):
    assert labels_lib.worded("mine.py", own) == own


def test_only_a_page_of_old_results_says_so(monkeypatch):
  results = catalogue.published("rates")
  (version,) = set(map(kept_runs.name_release, results["runs"]))
  for today, is_old in (version, False), ("9.0.0", True):
    monkeypatch.setattr("ddiloco.__version__", today)
    page = pages.page("rates", results)
    assert ("Earlier releases made 15 of these 15 runs" in page) == is_old


@pytest.mark.parametrize("name", [x for x in STUDIES if catalogue.published(x)])
def test_only_the_published_runs_get_the_published_findings(name):
  results = catalogue.published(name)
  findings = catalogue.load(name)[1].partition("\nFindings:\n")[2].strip()
  assert findings and findings in pages.page(name, results)
  first = {k: x for k, x in results["runs"][0].items() if k != kept_runs.MARK}
  own = pages.page(name, results | {"runs": [first]})
  assert findings.splitlines()[0] not in own and "Findings" not in own
  assert f"| {verdicts.MISSING} |" not in own


def test_the_pages_of_the_experiments_have_at_most_19000_words():
  found = catalogue.RESULTS.parent.rglob("*.md")
  assert sum(len(x.read_text("utf-8").split()) for x in found) <= 19_000


# A process of its own for each would import for seconds.
SEVERAL = """
from absl import app, flags
from experiments._runner import run
for given in [], ["parrity"], ["--list"], ["--list", *run.catalogue.names()]:
  try:
    run.main(flags.FLAGS(["run", *given]))
  except app.UsageError as error:
    print(error)
"""


@pytest.mark.slow
def test_the_command_says_what_studies_there_are():
  def python(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True)

  told = python("-c", SEVERAL).stdout
  for words in (
    "name one study",
    "no study 'parrity'; there are ablations, ablations_tuning, drawn_faults, ",
  ):
    assert words in told
  default, _, named = told.partition("Without a published page")
  for name in STUDIES:
    has_page = (catalogue.RESULTS / f"{name}.md").exists()
    assert (f"\n{name}: " in default) == has_page, name
    assert f"\n{name}: " in named
  assert all(claim in told for claim in overview.UNTESTED.values())
  refused = python("-m", "experiments._runner.run", "learners")
  assert refused.returncode == 1
  assert "--output=runs/learners" in refused.stdout + refused.stderr


@pytest.mark.slow
def test_a_study_is_taken_up_where_it_was_and_says_what_failed(tmp_path):
  small = "--config=tests/sim/small.py", "--config.sync.keep_progress=False"
  one, two, bad = (
    study.Run({"a": name}, 1, (*small, f"--config.{change}"))
    for name, change in (
      ("one", "stop.rounds=3"),
      ("two", "stop.rounds=4"),
      ("bad", "faults=at round 1 stop syncer"),
    )
  )
  (first,) = study.execute(tmp_path, [one], jobs=1)
  assert first["rounds"] == 3
  assert first["cpu_s"] > 0
  assert first["up_bytes"] / 5 < first["peak_bytes"] < first["up_bytes"]
  steps = study.timeline(tmp_path, one, (0, 100))
  late = study.timeline(tmp_path, one, ((steps[0][0][1] - 5) / 1e3, 100))
  assert len(steps) > 1 and late[0][0] == (0, 5)
  kept = tmp_path / "runs" / "one.1" / "summary.json"
  begun = tmp_path / "runs" / "two.1"
  begun.mkdir()
  (begun / "summary.json").write_text(json.dumps({"status": "stopped"}))
  before = kept.stat().st_mtime_ns
  measured = []
  with pytest.raises(RuntimeError, match="bad.1 ended with 1"):
    for run in study.execute(tmp_path, [one, two, bad], jobs=2):
      measured.append(run)
  assert measured[0] == first
  assert measured[1]["rounds"] == 4
  assert measured[1]["loss"] < first["loss"]
  assert 0 < measured[1]["merged"] < 1
  assert measured[1]["participants"] > 1

  told_otherwise = one._replace(arguments=two.arguments)
  with pytest.raises(ValueError, match="(?s)stop.rounds=3.*stop.rounds=4"):
    list(study.execute(tmp_path, [told_otherwise], jobs=1))
  assert kept.stat().st_mtime_ns == before

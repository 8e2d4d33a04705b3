"""The figures of a study, for any selection of its runs, and their data."""

import csv
import json
import re

import pytest

from ddiloco.config import faults
from ddiloco.report import svg_charts
from experiments import study
from experiments._runner import catalogue, figures, pages
from experiments.studies import ablations
from experiments.studies._ablations import own_config
from tests.experiments.ablations_test import make_results
from tests.experiments.study_command_test import commands
from tests.report.svg_charts_test import read_texts


def with_curves(results):
  for run in results["runs"]:
    run["curve"] = [[5, 2 * run["loss"], 1e6], [10, run["loss"], 2e6]]
  return results


def read_csv(path):
  return list(csv.DictReader(path.read_text("utf-8").splitlines()))


def list_comparisons(results):
  page = pages.page("ablations", results)
  return re.findall(r"^\| [\w ]+: (.+? vs\. .+?)\. ", page, re.MULTILINE)


def test_an_effect_has_its_interval_and_its_seeds(tmp_path):
  results = make_results(**{"2 bits": [1.9, 2.0, 2.1], "4 bits": [0.5]})
  diverged = {"labels": {"run": "1 bit"}, "seed": 0, "diverged": True}
  results["runs"].append(diverged)
  pages.write("ablations", results, tmp_path)
  texts = list(read_texts((tmp_path / "ablations.svg").read_text("utf-8")))
  assert texts[texts.index("4 bits vs. base") :] == [
    *("4 bits vs. base", "+0.50 (one seed)"),
    *("2 bits vs. base", "+2.00 ± 0.25"),
    *("1 bit vs. base", "diverged"),
  ]
  alone, *rows = read_csv(tmp_path / "ablations.csv")
  assert (alone["mean"], alone["low"], alone["high"]) == ("0.5", "", "")
  assert [float(x["percent"]) for x in rows] == [1.9, 2.0, 2.1]
  assert float(rows[0]["high"]) == pytest.approx(2 + 4.303 * 0.1 / 3**0.5, 1e-4)
  assert rows[0]["finding"] == "The paper's loss rises by 32%."


def test_no_figure_shows_a_run_whose_baseline_has_no_curve():
  results = with_curves(catalogue.published("ablations"))
  for run in results["runs"]:
    if run["labels"] == {"run": "base"}:
      del run["curve"]
  sections = figures.plan("ablations", ablations.STUDY, results)
  files = {name for section in sections for name in section.pictures}
  assert "ablations.table-5.tokens.svg" in files
  assert "ablations.table-10.tokens.svg" not in files


def test_one_run_alone_gets_its_losses_and_its_curves(tmp_path):
  pages.write("ablations", with_curves(make_results()), tmp_path)
  assert [x["loss"] for x in read_csv(tmp_path / "ablations.csv")] == [
    *("1.0", "2.0", "3.0")
  ]
  first, *others = read_csv(tmp_path / "ablations.curves.csv")
  assert list(first.values()) == ["base", "0", "1000000.0", "5", "2.0"]
  assert len(others) == 5
  page = (tmp_path / "ablations.md").read_text("utf-8")
  linked = set(re.findall(r"\((\S+\.(?:svg|csv))\)", page))
  assert linked == {x.name for x in tmp_path.iterdir()} - {"ablations.md"}
  for kind, title in (
    ("tokens", "tokens, millions"),
    ("time", "simulated time, s"),
  ):
    chart = (tmp_path / f"ablations.{kind}.svg").read_text("utf-8")
    assert read_texts(chart).keys() >= {"base", title}


def test_seeds_are_compared_at_equal_tokens():
  curves = {0: [[1, 4, 100], [2, 2, 200]], 1: [[0, 9, 0], [8, 1, 200]]}
  assert figures.summarize(curves) == [
    (100, 2.5, 4.5, 4, 5),
    (200, 5, 1.5, 1, 2),
  ]


@pytest.mark.parametrize(
  "names, compared",
  [
    (["4 bits", "2 bits"], ["2 bits vs. 4 bits"]),
    (["4 bits", "2 bits", "1 bit"], ["2 bits vs. 4 bits", "1 bit vs. 4 bits"]),
    (
      ["DP", "average", "RDA everywhere"],
      ["average vs. DP", "RDA everywhere vs. DP"],
    ),
    (
      ["DP", "defaults", "defaults, f32"],
      ["defaults vs. DP", "defaults, f32 vs. defaults"],
    ),
  ],
)
def test_any_selection_gets_its_effects(names, compared):
  results = make_results(**dict.fromkeys(names, [1.0] * 3))
  results["runs"] = results["runs"][3:]  # without the base run
  assert list_comparisons(results) == compared


def test_many_runs_are_divided_among_readable_figures(monkeypatch, tmp_path):
  drawn = []
  monkeypatch.setattr(
    svg_charts, "draw_lines", lambda lines, *_: drawn.append([*lines]) or ""
  )
  names = list(ablations.STUDY.grid["run"])
  results = with_curves(make_results(**dict.fromkeys(names, [0.0])))
  results[figures.SELECTED] = [{"run": "DP"}, {"run": "1 bit"}]
  pages.write("ablations", results, tmp_path)
  assert drawn[0] == ["DP", "1 bit"]
  assert ["base", "4 bits", "2 bits", "1 bit"] in drawn
  assert max(map(len, drawn)) <= svg_charts.LINES_MAX
  assert {name for lines in drawn for name in lines} == set(names)
  assert len(list(tmp_path.glob("ablations.*.svg"))) == len(drawn)


def test_a_page_has_only_your_runs_beside_the_papers_finding():
  page = pages.page("ablations", make_results(**{"4 bits": [0.1, 0.2, 0.3]}))
  assert "4 bits vs. base. The paper's loss rises by only 0.09%. |" in page
  assert "The runs with 1 to 4 bits" in page
  for absent in "What appears", "Muon", "quorum", "published", "not run":
    assert absent not in page


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [100_000, 2_000_000, 20_000_000])
def test_tokens_scale_the_whole_schedule_of_the_ablations(tokens):
  made = own_config.make(ablations.STUDY, [], tokens).study
  runs = {x.labels["run"]: x for x in study.runs(made, made.tokens, 1)}
  assert runs.keys() == ablations.STUDY.grid["run"].keys()
  config = study.config_of(runs["failures"].arguments)
  inner, steps = config.inner, tokens / 2048
  assert (inner.warmup, inner.cooldown) == (tokens // 50, tokens * 7 // 10)
  assert 6 < steps / config.eval.every_rounds <= 8
  last_s = faults.parse(config.faults)[-1].at_ns / 1e9
  assert 0.3 < last_s / (steps * config.sim.step_s) < 2


@pytest.mark.parametrize("name", ["headline_1m", "unlike"])
def test_tokens_scale_the_schedule_of_other_shipped_studies(name):
  of = catalogue.load(name)[0]
  usual, short = (
    study.config_of(study.runs(of, [x], 1)[0].arguments).inner
    for x in (of.tokens[0], of.tokens[0] // 10)
  )
  assert short.warmup == usual.warmup // 10
  assert short.cooldown == usual.cooldown // 10


@pytest.mark.soak
def test_a_short_ablation_gives_all_of_its_figures(tmp_path):
  line = "ablations --tokens=100000 --seeds=2 --only=run=base --only=run=DP"
  ((code, page),) = commands(tmp_path, f"{line} --output=out")
  assert code == 0 and "Table 12: base vs. DP" in page, page
  runs = json.loads((tmp_path / "out/ablations.json").read_text())["runs"]
  for run in runs:
    assert run["tokens"] == pytest.approx(100_000, rel=0.15)
    assert len(run["curve"]) >= 7 and run["curve"][-1][2] == run["tokens"]
    assert run["curve"][-1][1] == pytest.approx(run["loss"], abs=1e-4)
  assert len(runs) == 4 and len(list(tmp_path.glob("out/*.svg"))) == 3

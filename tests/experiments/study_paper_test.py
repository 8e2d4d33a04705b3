"""`ddiloco study paper`, its index, and the studies that it runs."""

import functools
import json
import re
import statistics

import jax
import pytest

from ddiloco.engine import loading
from experiments import study
from experiments._runner import catalogue, pages, run_flags, verdicts
from experiments._runner.paper import index, items
from experiments.studies import _base_run
from tests.experiments.study_command_test import commands

WITH_QUICK = [x for x in catalogue.names() if items.accepts_quick(x)]


def rows_of(page):
  lines = (x for x in page.splitlines() if x.startswith("| "))
  return {cells[0]: cells for x in lines if (cells := x[2:-2].split(" | "))}


@functools.cache
def first_configs(name):
  of = catalogue.load(name)[0]
  runs = study.runs(of, of.tokens, 1)
  return [(run.labels, run_flags.resolve(run.arguments)) for run in runs]


def test_the_index_has_every_table_in_order():
  names = str([*rows_of(index.render())])
  spans = re.findall(r"Tables? (\d+)(?: to (\d+))?", names)
  numbers = [x for a, b in spans for x in range(int(a), int(b or a) + 1)]
  assert numbers == [*range(1, 16)]


def test_a_row_counts_the_verdicts_of_your_results(tmp_path):
  runs = [
    {"labels": {"steps per copy": steps}, "seed": 0, "lost_steps": 2}
    for steps in ("6", "12", "24")
  ]
  (tmp_path / "paper_joining.json").write_text(json.dumps({"runs": runs}))
  rows = rows_of(index.render(tmp_path))
  assert rows["Figure 12"][2:] == [
    "`ddiloco study paper_joining`",
    "[claims: 2 holding, 1 failing, 1 not run](paper_joining.md)",
  ]
  assert rows["Table 15"][-1] == "not run"


def test_the_papers_claims_are_counted_apart_from_ours(tmp_path):
  losses = {"base": 1, "2 bits": 1.003, "1 bit": 1.8, "top-k": 1.1}
  runs = [
    {"labels": {"run": name}, "seed": seed, "loss": loss}
    for name, loss in losses.items()
    for seed in range(3)
  ]
  results = {"command": "", "runs": runs}
  (tmp_path / "ablations.json").write_text(json.dumps(results))
  result = rows_of(index.render(tmp_path))["Tables 2 to 12, Figures 5 to 10"][3]
  assert result.startswith(
    "[the paper's claims: 2 holding (1 of them only in direction), 19 not run]"
    "(ablations.md); our own: 1 holding, "
  )
  rows = rows_of(pages.page("ablations", results)).items()
  (marked,) = (text for text, x in rows if "holds only in direction" in x[-1])
  assert marked.startswith("Table 10: 2 bits")


def test_the_list_of_experiments_has_every_config_and_current_study():
  folder = catalogue.RESULTS.parent
  page = (folder / "README.md").read_text("utf-8")
  configs = [x.parent.name for x in folder.glob("[!_]*/config.py")]
  studies = [
    x for x in catalogue.names() if (catalogue.RESULTS / f"{x}.md").exists()
  ]
  assert [x for x in (*configs, *studies) if f"[{x}](" not in page] == []


def test_a_large_gap_is_given_as_a_factor():
  claim = study.loss_over("run", "a", "b", above=1900)
  runs = [
    {"labels": {"run": name}, "seed": 0, "loss": loss}
    for name, loss in (("a", 300), ("b", 2))
  ]
  assert verdicts.judge({"runs": runs}, claim) == (
    "150 times (one seed)",
    "holds",
  )
  assert verdicts.bound(claim) == "above 20 times"


def test_a_run_that_two_points_share_counts_once_in_the_minutes():
  runs = [
    {"labels": {"rate": rate}, "config_hash": name, "seed": seed, "cpu_s": 60}
    for rate, name in (("1", "a"), ("2", "a"), ("3", "b"))
    for seed in (0, 1)
  ]
  assert catalogue.cost({"runs": runs}) == "4"
  assert catalogue.cost({"runs": [{"cpu_s": 60}, {"cpu_s": 60}]}) == "2"


@pytest.mark.slow
@pytest.mark.parametrize(
  "name, stated", [("ablations", _base_run.PARAMETERS), ("headline_1m", 1e6)]
)
def test_the_models_have_their_stated_sizes(name, stated):
  _, config = first_configs(name)[0]
  params = loading.load_program(config, None, None).abstract_params()
  counted = sum(x.size for x in jax.tree.leaves(params))
  assert counted == pytest.approx(stated, rel=0.02)


def list_seeds(name):
  of = catalogue.load(name)[0]
  return set(range(of.first_seed, of.first_seed + of.seeds))


@pytest.mark.soak
@pytest.mark.parametrize("name", sorted({*WITH_QUICK} - {"paper_joining"}))
def test_the_papers_studies_use_its_method_or_say_defaults(name):
  for labels, config in first_configs(name):
    if "data_parallel" in config.algorithm:
      continue
    is_default = "defaults" in str(labels)
    assert config.outer.spectral == is_default, labels
    assert config.outer.nesterov and config.outer.momentum > 0
    assert is_default or config.codec.down == "none"


TWO_STUDIES = """
from ddiloco._experiments._runner.paper import items
from ddiloco._experiments.studies import paper_blend, paper_joining
items.STUDIES[:] = ["paper_joining", "paper_blend"]
items.CALCULATIONS[:] = items.CALCULATIONS[1:]
links = paper_joining.QUICK.grid["steps per copy"]
paper_joining.QUICK = paper_joining.QUICK._replace(
  grid={"steps per copy": {"6": links["6"]}}
)
paper_blend.QUICK = paper_blend.STUDY._replace(
  keys={**paper_blend.STUDY.keys, "--compute": "none"}, tokens=(100_000,)
)
"""


@pytest.mark.soak
def test_paper_runs_its_studies_and_continues_where_it_was(tmp_path):
  one, every, again = commands(
    tmp_path,
    "paper_joining --quick --output=out --jobs=1",
    *["paper --quick --output=out --jobs=1"] * 2,
    before=TWO_STUDIES,
  )
  assert [one[0], every[0], again[0]] == [0] * 3, one[1] + every[1]
  assert "1 of 1 runs to do" in one[1] and "They cannot show" in one[1]
  assert (
    "Study 1 of 2: paper_joining\n"
    "The study has 1 run(s); 1 are finished.\n"
    "Study 2 of 2: paper_blend\n"
  ) in every[1]
  assert "4 of 4 runs to do" in every[1] and "runs to do" not in again[1]
  page = (tmp_path / "out/paper.md").read_text("utf-8")
  rows = rows_of(page)
  assert "They cannot show" in page
  assert rows["Figure 12"][-1] == f"[{verdicts.TOO_SHORT}](paper_joining.md)"
  assert "bandwidth.txt" in rows["Table 13, Figure 13"][-1]
  assert "decoupled_int4" in (tmp_path / "out/bandwidth.txt").read_text()
  (run,) = json.loads((tmp_path / "out/paper_joining.json").read_text())["runs"]
  assert run["copy_s"] == pytest.approx(6, rel=0.01) and run["rejoin_s"] > 6
  assert run["lost_steps"] == 0


@pytest.mark.parametrize(
  "theirs", ["restarting data-parallel", "elastic data-parallel"]
)
def test_the_stated_time_to_equal_loss_follows_from_the_runs(theirs):
  ours = "16 restarting learners"
  runs = {
    (run["labels"]["run"], run["seed"]): run
    for run in catalogue.published("headline_1m")["runs"]
  }
  saved = []
  for seed in list_seeds("headline_1m"):
    learners, job = runs[ours, seed], runs[theirs, seed]
    elastic = runs["elastic data-parallel", seed]
    baseline = runs["data-parallel", seed]
    gained = elastic["loss"] - learners["loss"]
    share = gained / (elastic["loss"] - baseline["loss"])
    longer = (baseline["tokens"] / elastic["tokens"]) ** share
    job_s = job["virtual_s"] * longer * elastic["tokens"] / job["tokens"]
    ratio = learners["virtual_s"] / job_s
    saved.append(100 * (1 - ratio))
  assert len(saved) == 3
  error = 4.303 * statistics.stdev(saved) / 3**0.5  # Student's t for 95%
  stated = f"{statistics.mean(saved):.0f}% ± {error:.0f} less"
  page = pages.page("headline_1m", catalogue.published("headline_1m"))
  assert f"| {verdicts.interval(-x for x in saved)} |" in page
  if theirs == "restarting data-parallel":
    readme = catalogue.RESULTS.parents[1] / "README.md"
    assert stated in readme.read_text("utf-8")

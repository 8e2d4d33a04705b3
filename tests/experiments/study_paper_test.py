"""`ddiloco study paper`, its index, and the studies that it runs."""

import functools
import itertools
import json
import re
import statistics

import jax
import numpy as np
import pytest

from ddiloco.config import CodecConfig, _comparing
from ddiloco.engine import loading
from experiments import pages, study
from experiments._paper import index, items, literal, sizes
from tests.experiments.study_command_test import commands


def rows_of(page):
  lines = (x for x in page.splitlines() if x.startswith("| "))
  return {cells[0]: cells for x in lines if (cells := x[2:-2].split(" | "))}


@functools.cache
def first_configs(name):
  of = pages.load(name)[0]
  runs = study.runs(of, of.tokens, 1)
  return [(run.labels, study._resolved(run.arguments)) for run in runs]


def test_the_index_has_every_table_in_order():
  names = str([item.name for item in items.ITEMS])
  tables = re.findall(r"Tables? (\d+)(?: and (\d+))?", names)
  numbers = [int(x) for pair in tables for x in pair if x]
  assert [x for x, _ in itertools.groupby(numbers)] == [*range(1, 16)]
  assert {item.name for item in items.ITEMS} <= rows_of(index.render()).keys()
  named = {x for x in pages.names() if x.startswith(("paper_", "table_"))}
  named |= {"headline", "headline_learners", "model_size"}
  assert named == {*items.STUDIES}


def test_a_row_has_its_conditions_one_figure_and_one_verdict(tmp_path):
  assert rows_of(index.render())["Short Table 2"][2:] == [
    "8 learners, 5 B parameters, 200 tokens per parameter",
    "8 learners, 100 k parameters, 10 tokens per parameter",
    "loss +7.9% ± 0.6",
    "below 1%",
    "fails",
    "[paper_failures](paper_failures.md) (27)",
  ]
  runs = [
    {"labels": {"method": "paper", "codec": codec}, "seed": 0, "loss": loss}
    | {"cpu_s": 60, "code_version": "9.0.0+abc"}
    for codec, loss in {"bf16": 2.0, "int4": 2.002}.items()
  ]
  (tmp_path / "paper_compression.json").write_text(json.dumps({"runs": runs}))
  rows = rows_of(index.render(tmp_path))
  assert rows["Table 10, 4 bits"][4:] == [
    "loss +0.1%",
    "below 0.5%",
    "holds with one seed",
    "[paper_compression](paper_compression.md) (2)",
  ]
  assert rows["Table 11"][3:] == ["", "", "", "not run", "paper_learners"]


def test_a_row_gives_a_large_gap_as_a_factor_and_names_an_unusual_interval():
  assert rows_of(index.render())["Figures 14 and 15"][3:7] == [
    "4 learners, 3.6 M parameters, H = 96",
    "speed 160 times",
    "above 20 times",
    "holds",
  ]


def test_a_row_says_when_the_number_of_learners_changes():
  rows = rows_of(index.render())
  assert (
    rows["Table 4"][3]
    == "4 to 8 learners, 20 k parameters, 64 tokens per parameter"
  )
  for name in "Table 15", "Short Table 4":
    assert rows[name][3].startswith("4 to 8 learners")


def test_a_run_that_two_points_share_counts_once_in_the_minutes():
  runs = [
    {"labels": {"rate": rate}, "config_hash": name, "seed": seed, "cpu_s": 60}
    for rate, name in (("1", "a"), ("2", "a"), ("3", "b"))
    for seed in (0, 1)
  ]
  assert pages.cost({"runs": runs}) == "4"
  assert pages.cost({"runs": [{"cpu_s": 60}, {"cpu_s": 60}]}) == "2"


@pytest.mark.slow
def test_the_index_states_the_sizes_of_the_models():
  every = *items.HEADLINE, *items.ITEMS, *items.SHORT_RUNS
  every += items.LARGE_HEADLINE
  sources = [x.source for x in every if isinstance(x, items.Item)]
  sources += itertools.chain(*sizes.OURS.values())
  stated, counted = {}, {}
  for source in (x for x in sources if x.study != items.NEEDS_ROOT):
    wanted = pages.load(source.study)[0].claims[source.claim].of.items()
    configs = first_configs(source.study)
    config = next(x for labels, x in configs if wanted <= labels.items())
    params = loading.load_program(config, None, None).abstract_params()
    model = config.model
    idle = max(model.experts - model.experts_per_token, 0)
    idle *= 3 * model.layers * model.width * model.hidden
    counted[source] = sum(x.size for x in jax.tree.leaves(params)) - idle
    stated[source] = source.parameters
  assert stated == pytest.approx(counted, rel=0.05)


def list_seeds(name):
  of = pages.load(name)[0]
  return set(range(of.first_seed, of.first_seed + of.seeds))


def test_no_reported_seed_was_used_for_tuning():
  searches = "headline_tuning outer_tuning headline_1m_tuning linear_decay"
  used = set().union(*map(list_seeds, searches.split()))
  assert not used & (list_seeds("headline") | list_seeds("headline_1m"))


def test_three_levels_round_small_values_to_zero():
  codec = literal.Ternary(CodecConfig())
  for given, kept in ([4, -3, 1.9, -1], [4, -4, 0, 0]), ([0, 0], [0, 0]):
    payload = codec.encode(np.float32(given), None)
    assert codec.decode(payload, (len(given),)).tolist() == kept


@pytest.mark.soak
@pytest.mark.parametrize("name", sorted({*items.STUDIES} - {"paper_joining"}))
def test_the_papers_studies_use_its_method_or_say_defaults(name):
  for labels, config in first_configs(name):
    if "data_parallel" in config.algorithm:
      continue
    is_default = "defaults" in str(labels) or name.startswith("headline")
    assert config.outer.spectral == is_default, labels
    assert config.outer.nesterov and config.outer.momentum > 0
    assert is_default or config.codec.down == "none"


@pytest.mark.soak
def test_all_algorithms_get_equally_many_candidates():
  candidates = {}
  for _, config in first_configs("algorithms"):
    candidates.setdefault(config.algorithm, set()).add(config.digest)
    assert _comparing.count_batch(config) == study.GLOBAL_BATCH
  counts = [len(x) for x in candidates.values()]
  assert counts == [counts[0]] * 5 and counts[0] > 2


@pytest.mark.parametrize("merges, momentum", [(500, 0.789), (5000, 0.881)])
def test_the_long_runs_have_their_merges_and_momentum(merges, momentum):
  for labels, config in first_configs(f"momentum_{merges}"):
    if labels["method"] == "recipe":
      assert f"outer.momentum={momentum}" in config.recipe_chose


TWO_STUDIES = """
from ddiloco._experiments._paper import items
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
  assert "Study 1 of 2: paper_joining\nStudy 2 of 2: paper_blend\n" in every[1]
  assert "4 of 4 runs to do" in every[1] and "runs to do" not in again[1]
  page = (tmp_path / "out/paper.md").read_text("utf-8")
  rows = rows_of(page)
  assert "They cannot show" in page
  assert rows["Figure 12"][-2] == pages.TOO_SHORT
  assert "bandwidth.txt" in rows["Table 13, Figure 13"][4]
  assert "decoupled_int4" in (tmp_path / "out/bandwidth.txt").read_text()
  (run,) = json.loads((tmp_path / "out/paper_joining.json").read_text())["runs"]
  assert run["copy_s"] == pytest.approx(6, rel=0.01) and run["rejoin_s"] > 6
  assert run["lost_steps"] == 0


@pytest.mark.parametrize("interval", [24, 12])
def test_the_stated_time_to_equal_loss_follows_from_the_runs(interval):
  runs = {
    (run["labels"]["run"], run["seed"]): run
    for run in pages.published("headline_1m")["runs"]
  }
  saved = []
  for seed in list_seeds("headline_1m"):
    learners = runs[f"8 learners, H = {interval}", seed]
    elastic = runs["elastic data-parallel", seed]
    baseline = runs["data-parallel", seed]
    gained = elastic["loss"] - learners["loss"]
    share = gained / (elastic["loss"] - baseline["loss"])
    longer = (baseline["tokens"] / elastic["tokens"]) ** share
    ratio = learners["virtual_s"] / (elastic["virtual_s"] * longer)
    saved.append(100 * (1 - ratio))
  assert len(saved) == 3
  error = 4.303 * statistics.stdev(saved) / 3**0.5  # Student's t for 95%
  stated = f"{statistics.mean(saved):.0f}% ± {error:.0f} less"
  page = pages.page("headline_1m", pages.published("headline_1m"))
  assert f"| {pages.interval(-x for x in saved)} |" in page
  assert stated in (pages.RESULTS.parents[1] / "README.md").read_text("utf-8")

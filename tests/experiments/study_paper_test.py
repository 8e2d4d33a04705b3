"""`ddiloco study paper`, its index, and the studies that it runs."""

import json
import re

import pytest

from ddiloco.config import _comparing
from experiments import pages, study
from experiments._paper import index, items
from tests.experiments.study_command_test import commands


def rows_of(page):
  lines = (x for x in page.splitlines() if x.startswith("| "))
  return {cells[0]: cells for x in lines if (cells := x[2:-2].split(" | "))}


def first_configs(name):
  of = pages.load(name)[0]
  runs = study.runs(of, of.tokens, 1)
  return [(run.labels, study._resolved(run.arguments)) for run in runs]


def test_the_index_has_every_table_once_and_in_order():
  tables = re.findall(
    r"Tables? (\d+)(?: and (\d+))?", str([*rows_of(index.render())])
  )
  assert [int(x) for pair in tables for x in pair if x] == [*range(1, 16)]
  assert {x for x in pages.names() if x.startswith("paper_")} == {
    *items.STUDIES
  }


def test_a_row_says_where_its_result_comes_from(monkeypatch, tmp_path):
  published = pages.published
  only_geo = {"geo": published("geo")}
  monkeypatch.setattr(pages, "published", only_geo.get)
  rows = rows_of(index.render())
  *_, ours, trend = rows["Figures 14 and 15"]
  assert ours.startswith("[geo](geo.md), version 0.4.0:")
  assert trend == "holds: 2; within noise: 2"
  assert rows["Figure 12"][2::3] == ["not measured", "not run"]

  losses = {"bf16": 2.0, "int4": 2.0, "int2": 2.2, "sign1": 3.0}
  runs = [
    {"labels": {"method": "paper", "codec": codec}, "seed": 0, "loss": loss}
    | {"cpu_s": 30, "code_version": "9.0.0+abc"}
    for codec, loss in losses.items()
  ]
  (tmp_path / "paper_compression.json").write_text(json.dumps({"runs": runs}))
  rows = rows_of(index.render(tmp_path))
  _, _, minutes, _, ours, trend = rows["Table 10"]
  assert (minutes, trend) == ("2", "holds")
  assert "version 9.0.0" in ours and "10.00% (one seed)" in ours
  assert rows["Table 11"][-1] == "not run"


@pytest.mark.soak
@pytest.mark.parametrize("name", sorted({*items.STUDIES} - {"paper_joining"}))
def test_the_papers_studies_use_its_method_or_say_defaults(name):
  for labels, config in first_configs(name):
    if "data_parallel" in config.algorithm:
      continue
    is_default = "defaults" in str(labels)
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
  assert rows["Figure 12"][-1] == pages.TOO_SHORT
  assert "bandwidth.txt" in rows["Table 13, Figure 13"][4]
  assert "decoupled_int4" in (tmp_path / "out/bandwidth.txt").read_text()
  (run,) = json.loads((tmp_path / "out/paper_joining.json").read_text())["runs"]
  assert run["copy_s"] == pytest.approx(6, rel=0.01) and run["rejoin_s"] > 6

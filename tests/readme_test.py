"""What README.md and the other pages show works as shown."""

import json
import re
import statistics

import numpy as np
import pytest

from ddiloco import configs
from ddiloco.config import Config, faults, from_dict
from ddiloco.config.types import Exit
from ddiloco.engine.plugins import merges
from experiments._runner import catalogue
from experiments.studies._ablations import machines
from tests.engine.regression import free_config, make_world
from tests.manual.examples import PAGES, ROOT, SITE


def code_with(words: str, page: str = "README.md") -> str:
  """A page's one piece of Python that has these words."""
  pieces = re.findall(r"```python\n(.*?)```", PAGES[page], re.DOTALL)
  (code,) = [piece for piece in pieces if words in piece]
  return code


def defined(words: str, page: str) -> dict:
  """The names that a page's piece of Python defines."""
  names = {}
  exec(compile(code_with(words, page), page, "exec"), names)
  return names


@pytest.mark.slow
def test_the_example_program_trains_as_written():
  build = defined("class Program", "docs/how-to/own-model.md")["build"]
  config = free_config(2, stop={"rounds": 120})  # more fragments than tensors
  programs = [build(config, learner) for learner in (0, 1)]
  b, w = make_world(config, *programs).run().params_at(120)
  assert np.all(np.abs(b - 3) < 1)
  assert np.all(np.abs(w.reshape(16, 16) - 2 * np.eye(16)) < 1)
  assert programs[0].evaluate({"w": w.reshape(16, 16), "b": b})["loss"] < 1


@pytest.mark.parametrize("page", ["own-model", "settings"])
def test_the_example_configs_are_legal(page):
  names = defined("def get_config", f"docs/how-to/{page}.md")
  config = from_dict(names["get_config"]().to_dict())
  assert config != from_dict(configs.get("quickstart").to_dict())


def test_the_example_extensions_work_as_written(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  page = "docs/how-to/extending.md"
  make_outer = defined("clipped_sgd", page)["clipped_sgd"]
  outer = make_outer(Config().outer, {"limit": 1.0})
  gradient = (np.full(4, 10.0, np.float32),)
  (step,), state = outer.update(gradient, outer.init(gradient))
  figures = dict(merges.read_figures(state))
  assert figures == {"clipping": pytest.approx(0.05)}
  np.testing.assert_allclose(step, -0.5, rtol=1e-6)
  defined("to_file", page)["to_file"]("syncer")({"round/live": 3.0}, 7)
  written = json.loads((tmp_path / "syncer.jsonl").read_text())
  assert written == {"step": 7, "round/live": 3.0}


def read_section(page: str, title: str) -> str:
  return PAGES[page].partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def read_ablation(run: str, what: str) -> dict[int, float]:
  """A published measurement of the ablations, by seed."""
  runs = catalogue.published("ablations")["runs"]
  return {x["seed"]: x[what] for x in runs if x["labels"]["run"] == run}


def test_the_results_have_four_rows_and_one_figure_in_350_words():
  results = read_section("README.md", "Results")
  assert len(re.findall(r"^\| \[", results, re.M)) == 4
  assert results.count("![") == 1
  assert 0 < len(results.replace("|", "").split()) <= 350


@pytest.mark.parametrize("length", ["", ", short"])
def test_the_stated_loss_follows_from_the_runs(length):
  seeds, student_t = 3, 4.303
  ours, theirs = (read_ablation(x + length, "loss") for x in ("defaults", "DP"))
  gaps = [100 * (ours[seed] / theirs[seed] - 1) for seed in ours]
  assert len(gaps) == seeds
  error = student_t * statistics.stdev(gaps) / seeds**0.5  # for 95%
  stated = f"{statistics.mean(gaps):.1f}% ± {error:.1f} above"
  assert stated in read_section("README.md", "Results")


@pytest.mark.parametrize("corpus", ["domains", "languages"])
def test_the_stated_gain_on_unlike_data_follows_from_the_runs(corpus):
  runs = catalogue.published("unlike")["runs"]
  losses = {(x["labels"]["run"], x["seed"]): x["loss"] for x in runs}
  gain = statistics.mean(
    1 - losses[f"{corpus}, learners", seed] / losses[f"{corpus}, DP", seed]
    for seed in {x["seed"] for x in runs}
  )
  side = "below" if gain > 0 else "above"
  stated = rf"{100 * abs(gain):.1f}% ± [\d.]+ {side}\*\*[^*|]* {corpus}"
  assert re.search(stated, read_section("README.md", "Results"))


def test_the_stated_machines_follow_from_the_runs():
  rows = machines.list_rows(catalogue.published("ablations"))
  (median,) = (row[1] for row in rows if row[0] == "defaults")
  stated = f"equals {median} of its eight machines"
  assert stated in read_section("README.md", "Results")


def test_the_stated_traffic_follows_from_the_runs():
  of_eight = statistics.mean(read_ablation("defaults", "up_bytes").values())
  baseline = statistics.mean(read_ablation("DP", "up_bytes").values())
  stated = f"{baseline / (of_eight / 8):.0f} times fewer bytes"
  assert stated in read_section("README.md", "Results")


def test_every_command_has_a_place_in_the_catalogue():
  for path in (ROOT / "launch").glob("*.py"):
    if "__main__" in path.read_text(encoding="utf-8"):
      page = PAGES["docs/reference/commands.md"]
      assert f"### ddiloco {path.stem}\n" in page


@pytest.mark.parametrize("page", PAGES)
def test_links_lead_somewhere(page):
  for path in SITE["linked"](page):
    assert (ROOT / path).exists(), path


def test_the_navigation_has_every_page_of_the_manual():
  listed = re.findall(r": (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.M)
  assert set(listed) <= set(PAGES)
  assert {page for page in PAGES if page.startswith("docs/")} <= set(listed)


def test_the_index_has_every_page_of_the_manual():
  listed = {"docs/index.md", *SITE["linked"]("docs/index.md")}
  assert {page for page in PAGES if page.startswith("docs/")} <= listed


def test_the_reference_has_every_exit_code():
  page = PAGES["docs/how-to/troubleshooting.md"]
  assert re.findall(r"^\| (\d) \|", page, re.M) == [str(x) for x in Exit]


def test_the_two_forms_of_the_example_fault_script_are_equal():
  page = PAGES["docs/reference/faults.md"]
  (script,) = re.findall(r"```json\n(.*?)```", page, re.DOTALL)
  assert f"--faults='{faults.to_text(faults.parse(script))}'" in page


def test_the_map_of_the_code_names_every_folder():
  page = PAGES["docs/explanation/code_map.md"]
  listed = set(re.findall(r"`(\w[\w/]*)/`", page))
  there = {
    path.relative_to(ROOT).as_posix()
    for parent in (ROOT / "ddiloco", ROOT)
    for path in parent.iterdir()
    if path.is_dir() and list(path.glob("*.py"))
  }
  there.discard("ddiloco")
  assert listed >= there - {"docs", "build"}, there - listed

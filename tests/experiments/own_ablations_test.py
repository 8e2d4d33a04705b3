"""The ablations with a user's config: `ddiloco study ablations --config`."""

import json
import pathlib
import re
import subprocess
import sys

import pytest

from ddiloco.config import Config, ConfigError, faults
from experiments import study
from experiments._runner import catalogue, kept_runs, settings
from experiments.studies import ablations
from experiments.studies._ablations import base_run, models, own_config
from tests.experiments.study_command_test import ROOT, commands
from tests.live import processes

pytestmark = pytest.mark.slow

MINE = """
from ddiloco import configs

def get_config(variant=""):
  config = configs.get("quickstart")
  config.model.update(
    width=16, layers=3, heads=2, kv_heads=2, head_width=8, hidden=50
  )
  config.data.path = "{texts}"
  config.data.sequence_length = 16
  config.learners.update(count=2, batch_size=(20,), microbatches=(2,))
  config.eval.sequences = 32
  config.merge.rule = "average"
  config.inner.learning_rate = {{"": 0.01, "data_parallel": 0.03}}[variant]
  return config
"""


@pytest.fixture(name="mine")
def write_config(tmp_path):
  (tmp_path / "texts").mkdir()
  for path in sorted(pathlib.Path(json.__file__).parent.glob("*.py")):
    (tmp_path / f"texts/{path.stem}.txt").write_bytes(path.read_bytes())
  path = tmp_path / "mine.py"
  path.write_text(MINE.format(texts=tmp_path / "texts"))
  return path


def make(*flags, tokens=0):
  made = own_config.make(ablations.STUDY, flags, tokens)
  runs = study.runs(made.study, made.study.tokens, 1)
  return made, {x.labels["run"]: study.config_of(x.arguments) for x in runs}


def test_our_config_gives_the_published_study():
  flags = [f"--config={base_run.OUR_CONFIG}"]
  made = own_config.make(ablations.STUDY, flags, *ablations.STUDY.tokens)
  assert not made.left_out and made.study.claims == list(ablations.STUDY.claims)
  ours, theirs = (
    study.runs(x, x.tokens, 1) for x in (made.study, ablations.STUDY)
  )
  assert ours == theirs


def test_the_published_runs_have_the_settings_of_todays_study():
  """Or else their page names the difference."""
  results = catalogue.published("ablations")
  results = kept_runs.note_changes(ablations.STUDY, results)
  common = results["settings"]["common"]
  for point in results["settings"]["points"]:
    first = next(x for x in results["runs"] if x["labels"] == point["labels"])
    name = point["labels"]["run"]
    if name not in ablations.STUDY.grid["run"]:  # `--extend` drops it.
      continue
    only = ablations.STUDY._replace(
      grid={"run": {name: ablations.STUDY.grid["run"][name]}},
      first_seed=first["seed"],
    )
    (run,) = study.runs(only, only.tokens, 1)
    today = settings.list_in_effect(study.config_of(run.arguments))
    del today["learners.microbatches"]  # It changes only the rounding.
    recorded = common | point["keys"] | first.get("recipe", {})
    declared = point.get("changes", {})
    shared = today.keys() & recorded.keys() - declared.keys()
    assert len(shared) > 25
    assert {x: today[x] for x in shared} == {x: recorded[x] for x in shared}


def test_every_run_follows_from_the_config(mine):
  made, configs = make(f"--config={mine}", "--config.model.layers=4")
  base, baseline = configs["base"], configs["DP"]
  parameters = models.count_parameters(base)
  assert base.stop.tokens == 13 * parameters
  assert (
    f"The model has {parameters:,} parameters, in 4 layers" in made.summarize()
  )
  for name, config in configs.items():
    assert config.model.width == 16 and config.data.path.endswith("texts"), name
    assert config.inner.decay == config.stop.tokens
    assert config.inner.warmup == config.stop.tokens // 50
  assert base.learners.batch_size == (5,) and base.learners.count == 8
  assert baseline.learners.batch_size == (40,)
  assert baseline.learners.microbatches == (4,)
  assert configs["DP, 2 of 8 machines"].learners.batch_size == (10,)
  assert (base.inner.learning_rate, baseline.inner.learning_rate) == (
    0.01,
    0.03,
  )
  assert "with the variant `paper`" in made.summarize()
  assert configs["by layer"].sync.num_fragments == 5
  experts = configs["DP, experts"].model
  assert 2 * experts.hidden + experts.shared_hidden == 50

  # The config's merge rule would make these two the same.
  assert (base.merge.rule, configs["average"].merge.rule) == ("rda", "average")
  assert "does not use the config's `merge.rule`." in made.summarize()


def test_failures_and_joins_fall_within_the_run(mine):
  _, configs = make(f"--config={mine}", tokens=6_400_000)
  steps = 6_400_000 // (40 * 16)
  last_s = max(x.at_ns for x in faults.parse(configs["failures"].faults)) / 1e9
  assert 0.9 < last_s / (steps * configs["base"].sim.step_s) < 1.3
  rounds = re.findall(r"at round (\d+)", configs["4 to 8 learners"].faults)
  shares = sorted({int(x) / steps for x in rounds})
  assert shares == pytest.approx([0.25, 0.5], abs=0.01)


def test_a_run_that_cannot_apply_is_left_out_with_its_reason(mine):
  made, configs = make(
    f"--config={mine}",
    "--config.model.experts=4",
    "--config.learners.batch_size=(12,)",
  )
  reasons = made.left_out
  assert not reasons.keys() & configs.keys()
  assert reasons["DP, experts"] == "The model has experts already."
  assert "cannot share 24 sequences" in reasons["16 learners"]
  assert "needs the bundled speeches" in reasons["DP, fine-tuned"]
  assert "each slice needs at least one sample" in reasons["failures"]
  for claim in made.study.claims:
    assert {claim.of["run"], claim.over["run"]} <= configs.keys()


def test_the_variant_paper_gives_the_outer_step(tmp_path):
  path = tmp_path / "rates.py"
  path.write_text(
    "from ddiloco import configs\n"
    "def get_config(variant=''):\n"
    "  config = configs.get('quickstart')\n"
    "  if variant == 'paper':\n"
    "    config.outer.update(learning_rate=0.7, momentum=0.0)\n"
    "  return config\n"
  )
  _, configs = make(f"--config={path}")
  outer = configs["base"].outer
  assert (outer.learning_rate, outer.momentum) == (0.7, 0.0)
  assert configs["average"].outer.learning_rate == 1.4
  assert configs["defaults"].outer == Config().outer


@pytest.mark.parametrize(
  "flag, tokens, problem",
  [
    ("--config=byo_flax", 0, "has its own batch and optimizer"),
    ("--config.learners.count=3", 0, "12 sequences .* a multiple of 8"),
    ("--config.seed=1", 5000, "Pass --tokens=98304 or more"),
  ],
)
def test_a_config_without_a_base_run_is_refused(flag, tokens, problem):
  with pytest.raises(ConfigError, match=problem):
    own_config.make(ablations.STUDY, [flag], tokens)


def test_the_manuals_config_has_its_stated_size_and_steps(tmp_path):
  page = (ROOT / "docs/how-to/reproduce.md").read_text("utf-8")
  path = tmp_path / "mine.py"
  path.write_text(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1])
  base = base_run.read(str(path), (), 0)
  parameters = models.count_parameters(base.config)
  assert f"has {parameters / 1e6:.0f} M parameters" in page
  steps = 13 * parameters // base.step_tokens
  assert f"a run has {round(steps, -2):,} steps" in page
  assert base.rates[:3] == (1e-3, 5e-4, 2e-3)


def test_wrong_flags_end_the_command_before_any_run(tmp_path):
  problems = {
    "gap --config=quickstart": "--config is for the study `ablations`",
    "ablations --config=absent.py": "neither a file nor a shipped config",
    "ablations --config.model.widht=3": "Did you mean",
    "ablations --config=quickstart --tokens=1M,2M": "take one budget",
    "ablations --config=quickstart --only=run=failures": "cannot apply",
  }
  outcomes = commands(tmp_path, *(f"{x} --output=out" for x in problems))
  for (code, printed), problem in zip(outcomes, problems.values(), strict=True):
    assert code == 2 and problem in printed, printed
  assert not (tmp_path / "out").exists()


def test_the_page_describes_the_model_that_ran(mine, tmp_path):
  line = "ablations --config mine.py --config.model.layers=1 --tokens=31000"
  line += " --seeds=1 --jobs=1 --only=run=DP --output=out"
  done = subprocess.run(
    [sys.executable, "-m", "ddiloco", "study", *line.split()],
    cwd=tmp_path,
    env=processes.environment(PYTHONPATH=str(ROOT)),
    capture_output=True,
    text=True,
  )
  assert done.returncode == 0, done.stderr
  (run,) = json.loads((tmp_path / "out/ablations.json").read_text())["runs"]
  assert run["tokens"] == pytest.approx(31_000, rel=0.03) and run["loss"] < 4.5
  page = (tmp_path / "out/ablations.md").read_text("utf-8")
  assert "in 1 layer of width 16" in page and "`model.width=16`" in page
  assert "ablations --config=mine.py --config.model.layers=1 " in page
  assert "| 16 learners | 16 learners cannot share 40 sequences" in page
  assert (
    "16 learners vs." not in page + (tmp_path / "out/ablations.svg").read_text()
  )
  for ours in "0.27 M", "What appears", "published runs":
    assert ours not in page

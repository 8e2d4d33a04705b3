"""The study of the paper's ablations: its runs and its verdicts."""

import json
import math

import pytest

from ddiloco.config import faults
from ddiloco.engine import loading
from ddiloco.loop import place
from ddiloco.planning import goodput
from experiments import study
from experiments._runner import catalogue, kept_runs, pages, settings, verdicts
from experiments._runner.paper import effects
from experiments.studies import _clusters
from experiments.studies._ablations import machines
from tests.experiments.study_command_test import commands
from tests.experiments.study_paper_test import first_configs, list_seeds


def make_results(**percents):
  """Runs that are so many percent above the base run, for each seed."""
  runs = [
    {"labels": {"run": name}, "seed": seed, "loss": (1 + seed) * (1 + x / 100)}
    for name, values in {"base": [0] * 3, **percents}.items()
    for seed, x in enumerate(values)
  ]
  return {"command": "ddiloco study ablations", "runs": runs}


@pytest.mark.parametrize(
  "sign, percents, verdict",
  [
    (effects.EQUAL, [-0.1, 0.0, 0.1], verdicts.HOLDS),
    (effects.EQUAL, [0.10, 0.11, 0.12], verdicts.FAILS),
    (effects.EQUAL, [-1.0, 0.0, 1.0], verdicts.NOISE),
    (effects.EQUAL, [0.0], verdicts.NOISE),
    (effects.HIGHER, [5.0], verdicts.NOISE),
    (effects.HIGHER, [0.10, 0.11, 0.12], verdicts.HOLDS),
    (effects.HIGHER, [-0.1, 0.1, 0.2], verdicts.NOISE),
    (effects.LOWER, [0.10, 0.11, 0.12], verdicts.FAILS),
  ],
)
def test_an_effect_is_judged_by_its_direction(sign, percents, verdict):
  claim = effects.contrast("Table 1", "other", "base", sign, "A finding.")
  assert verdicts.judge(make_results(other=percents), claim)[1] == verdict


def test_a_page_names_the_runs_without_traffic_figures():
  results = make_results(idea=[1.0] * 3)
  for run in results["runs"]:
    run["up_bytes"] = None if run["labels"]["run"] == "idea" else 5e6
  assert 'no traffic figures for "idea".' in pages.page("ablations", results)
  assert "no traffic figures" not in pages.page("ablations", make_results())


def test_a_page_says_if_the_size_of_the_text_is_an_estimate():
  results = make_results()
  assert "in nats per byte." in pages.page("ablations", results)
  results["runs"][0]["bytes_estimated"] = True
  assert "in nats per byte, estimated." in pages.page("ablations", results)


def test_every_table_has_a_claim_on_seeds_that_were_not_tuned_on():
  items = {
    x.text.partition(":")[0] for x in catalogue.load("ablations")[0].claims
  }
  assert items >= {f"Table {x}" for x in range(2, 13)}
  assert not list_seeds("ablations") & list_seeds("ablations_tuning")


def test_the_run_defaults_has_the_outer_step_and_codecs_of_join():
  of = catalogue.load("ablations")[0]
  only = of._replace(grid={"run": {"defaults": of.grid["run"]["defaults"]}})
  (run,) = study.runs(only, of.tokens, 1)
  ours, joined = study.config_of(run.arguments), place.new_config({})
  assert ours.outer == joined.outer and ours.outer.name == "adaptive"
  assert (ours.merge, ours.codec) == (joined.merge, joined.codec)
  assert ours.sync.interval_steps == joined.sync.interval_steps


def test_the_published_runs_of_the_papers_method_have_its_settings():
  """They had the strict guard, which must not have acted in any of them."""
  of, results = catalogue.load("ablations")[0], catalogue.published("ablations")
  assert of.grid["run"]["base"]["algorithm"] == "paper"
  strict = of._replace(keys={**of.keys, **settings.STRICT_GUARD})
  changed = kept_runs.list_changes(kept_runs.note_changes(strict, results))
  for name in "base", "average", "K = 8", "4 bits", "failures", "long":
    assert (("run", name),) not in changed
    runs = [x for x in results["runs"] if x["labels"]["run"] == name]
    assert {(x["refused"], x["limited"]) for x in runs} == {(0, 0)}


@pytest.mark.parametrize(
  "loss, expected",
  [(4.0, 1), (3.0, 2), (2.5, 8**0.5), (1.0, 8), (4.1, 0), (0.9, math.inf)],
)
def test_machines_are_interpolated_in_their_logarithm(loss, expected):
  jobs = {8: 1.0, 4: 2.0, 2: 3.0, 1: 4.0}
  assert machines.interpolate(loss, jobs) == pytest.approx(expected)


def test_a_page_gives_machines_only_for_seeds_with_all_jobs():
  jobs = {machines.name_job(2**i): [-2.0 * i + 3] * 2 for i in range(4)}
  results = make_results(defaults=[-2.0, -4.0, 9.0], **jobs)
  assert machines.list_rows(results) == [
    ("base", "2.8", "2.8", "2.8"),
    ("defaults", "5.7", "5.7", "over 8"),
  ]
  assert "| defaults | 5.7 |" in pages.page("ablations", results)
  assert "## Machines" not in pages.page("ablations", make_results())


@pytest.mark.parametrize("count, what", [(1, "pause"), (16, "kill")])
def test_restarts_stop_each_learner_as_the_goodput_model_does(count, what):
  keys = _clusters.restarting_throughout(2000, count, 1_200_000)
  script = faults.parse(keys["faults"](3))
  assert len(script) > 50 and {x.what for x in script} == {what}
  cluster = goodput.Cluster(
    learners=count, slices=32, elastic=False, restart_s=120
  )
  (lives,) = goodput.simulate(cluster, hours=10, seeds=[3]).lives
  for learner, life in enumerate(lives):
    # The ends of its spans of steps alternate with the next spans' beginnings.
    edges = [x for span in life.spans for x in span[:2]]
    edges = [0, *edges] if edges[0] else edges[1:]
    own = [x for x in script if x.learner == learner]
    times = [t / 1e9 for x in own for t in (x.at_ns, x.at_ns + x.for_ns)]
    assert times == pytest.approx(edges[: len(times)], abs=0.002)


@pytest.mark.soak
def test_every_run_has_a_layout_and_the_same_inner_optimizer():
  configs = {labels["run"]: x for labels, x in first_configs("ablations")}
  for name, config in configs.items():
    params = loading.load_program(config, None, None).abstract_params()
    layout = loading.lay_out(config, params)
    assert layout.num_fragments == config.sync.num_fragments
    if not name.startswith(("DP", "long", "defaults")):
      assert config.inner == configs["base"].inner, name
      assert not settings.list_in_effect(config)["sync.keep_progress"]


SHORT = """
from ddiloco._experiments.studies import ablations
keys = {"inner.warmup": 2048, "inner.cooldown": 2048, "eval.sequences": 32}
ablations.STUDY = ablations.STUDY._replace(keys=keys, tokens=(8192,), seeds=1)
runs = ablations.STUDY.grid["run"]
runs["tuned"] = runs["DP, fine-tuned"]
for name in list(runs):
  if any(word in name for word in ("machines", "short")):
    del runs[name]  # These keys do not fit its schedule or budget.
"""


@pytest.mark.soak
def test_only_some_runs_are_fine_tuned(tmp_path):
  line = "ablations --only=run=DP --only=run=tuned --output=out --jobs=1"
  ((code, printed),) = commands(tmp_path, line, before=SHORT)
  assert code == 0, printed
  runs = json.loads((tmp_path / "out/ablations.json").read_text())["runs"]
  assert runs[0]["tokens"] == 8192 and runs[1]["tokens"] >= 100_000
  assert not list(tmp_path.glob("out/runs/*/before"))  # It reuses the first.

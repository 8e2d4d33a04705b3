"""A faulty learner of the built-in model costs no more than its own work."""

import dataclasses
import itertools
import logging
from unittest import mock

import pytest

from ddiloco.config import from_dict
from ddiloco.engine.learner.guard import LossProbe
from ddiloco.engine.learner.step_checks import MergedStep
from ddiloco.sim import world
from experiments._runner import catalogue
from experiments.studies import drawn_faults
from experiments.studies._workloads import draws, faults
from experiments.studies._workloads.draws import Workload
from experiments.studies._workloads.faults import Case, Fault
from tests.configs import STRICT_GUARD
from tests.sim import runs

THREE = Workload(faults.BUILT_IN, recipe="auto")
STUDY = drawn_faults.STUDY
SEEDS = range(STUDY.first_seed, STUDY.first_seed + STUDY.seeds)


def simulate(case, workdir, *, leaves=False, rounds=None, sync=STRICT_GUARD):
  config = faults.make_config(case)
  config.sync.update(sync)
  config.stop.rounds = rounds or config.stop.rounds
  script = case.write_script(leaves=leaves)
  store = runs.train(
    workdir, from_dict(config.to_dict()), seed=0, faults=script
  )
  return store, runs.summary(workdir)


def test_the_seeds_draw_every_kind_of_case():
  cases = [faults.draw(SEEDS[0] + i) for i in range(50)]
  assert len(set(cases)) == 50 and cases[0] == faults.draw(SEEDS[0])
  assert {(x.fault.kind, bool(x.fault.ramp)) for x in cases} == set(
    itertools.product(faults.SIZES, (False, True))
  )
  assert {x.event for x in cases} == set(faults.EVENTS)
  assert {x.workload.data for x in cases} == set(draws.SHARED_DATA)
  assert {x.workload.last + 1 for x in cases} == {2, 3, 4, 6, 8}
  assert sum(x.workload.model == faults.BUILT_IN for x in cases) >= 4
  assert {faults.draw(seed).fault.kind for seed in SEEDS} == set(faults.SIZES)
  gross = [faults.draw_gross(seed, as_loop=False) for seed in SEEDS]
  assert {x.kind for x in gross} == set(faults.GROSS_SIZES)


def read_published():
  kept = catalogue.published("drawn_faults")["runs"]
  return {(x["labels"]["learner"], x["seed"]): x for x in kept}


def test_the_pages_table_has_the_published_costs():
  kept = read_published()
  arms = "no guard", "program", "loop", "strict program", "strict loop"
  for seed in SEEDS:
    ratios = (
      kept[x, seed]["loss"] / kept["leaves", seed]["loss"] for x in arms
    )
    cells = " | ".join(f"{100 * (x - 1):,.1f}" for x in ratios)
    fault = faults.draw(seed).fault
    assert (
      f"| {fault.kind} {fault.size:.2g} | {cells} |" in drawn_faults.__doc__
    )


def test_every_published_gross_fault_took_effect():
  kept = read_published()
  for arm, seed in itertools.product(("gross program", "gross loop"), SEEDS):
    assert kept[arm, seed]["merged"] < kept["no guard", seed]["merged"] - 0.01


@pytest.mark.soak
def test_steps_in_the_wrong_direction_are_refused(tmp_path):
  case = Case(THREE, Fault("direction", 1.0, onset=100))
  _, baseline = simulate(case, tmp_path / "without", leaves=True)
  _, summary = simulate(case, tmp_path / "with")
  assert summary["eval"]["loss"] < 1.01 * baseline["eval"]["loss"]
  warning = summary["warnings"][0]
  assert warning.startswith("learner 2 ") and "by its own steps" in warning
  assert "ddiloco selftest" in warning and "sync." not in warning
  starts = [x["incarnations"] for x in summary["learners"].values()]
  assert starts[:2] == [1, 1] and starts[2] > 1


@pytest.mark.soak
# The adaptive step lengthens the faulty steps too, until they are refused.
@pytest.mark.parametrize(("recipe", "bound"), [("rda", 1.01), ("auto", 1.02)])
def test_a_loop_that_steps_in_the_wrong_direction_is_refused(
  tmp_path, recipe, bound
):
  loops = dataclasses.replace(THREE, as_loop=True, recipe=recipe)
  case = Case(loops, Fault("direction", 1.0, onset=100))
  _, baseline = simulate(case, tmp_path / "without", leaves=True)
  _, summary = simulate(case, tmp_path / "with")
  assert summary["eval"]["loss"] < bound * baseline["eval"]["loss"]
  assert summary["tokens_lost"]["refused:outlier"] > 0
  assert [x["incarnations"] for x in summary["learners"].values()] == [1, 1, 1]


@pytest.mark.soak
@pytest.mark.parametrize(
  ("kind", "size", "as_loop", "warning"),
  [
    ("not finite", 1, False, None),
    ("not finite", 1, True, None),
    ("huge", 100, False, "by its own steps"),
    ("huge", 100, True, "refused for their size"),
    ("huge", 1e15, True, "refused for their size"),
    ("diverges", 100, False, "by its own steps"),
    ("diverges", 700, False, "by its own steps"),
  ],
)
def test_the_defaults_contain_a_gross_fault(
  kind, size, as_loop, warning, tmp_path
):
  check_gross_fault(kind, size, as_loop, warning, tmp_path)


@pytest.mark.slow
def test_the_defaults_keep_a_diverging_program_out_of_the_model(tmp_path):
  check_gross_fault("diverges", 300, False, "by its own steps", tmp_path)


def check_gross_fault(kind, size, as_loop, warning, workdir):
  case = Case(make_pair(as_loop), Fault(kind, size, onset=100))
  _, baseline = simulate(case, workdir / "without", leaves=True, sync={})
  _, summary = simulate(case, workdir / "with", sync={})
  assert summary["eval"]["loss"] < 1.02 * baseline["eval"]["loss"]
  reason = "outlier" if warning else "non_finite"
  assert summary["tokens_lost"][f"refused:{reason}"] > 0
  assert not warning or any(warning in x for x in summary["warnings"])


def make_pair(as_loop):
  return Workload("images", slowdowns=(1, 1), recipe="auto", as_loop=as_loop)


@pytest.mark.slow
def test_by_default_a_loop_with_wrong_steps_is_only_named(
  tmp_path, caplog, monkeypatch
):
  monkeypatch.setattr(world, "_SILENT", logging.getLogger("ddiloco"))
  case = Case(make_pair(as_loop=True), Fault("direction", 2.0, onset=100))
  _, summary = simulate(case, tmp_path, sync={})
  assert "refused:outlier" not in summary["tokens_lost"]
  assert summary["eval"]["loss"] > summary["eval"]["initial_loss"]
  named = "learner 1 has a training loss of"
  assert any(x.startswith(named) for x in summary["warnings"])
  assert named in caplog.text


@pytest.mark.slow
def test_a_probe_does_not_change_a_programs_training(tmp_path):
  case = Case(THREE, Fault("direction", 1.0, onset=10_000))
  _, plain = simulate(case, tmp_path / "plain", rounds=48)
  turns = itertools.cycle([False, False, False, True])
  spy = {"autospec": True, "side_effect": MergedStep.begin}
  with (
    mock.patch.object(
      LossProbe, "wants_merged", property(lambda _: next(turns))
    ),
    mock.patch.object(MergedStep, "begin", **spy) as begin,
  ):
    store, probed = simulate(case, tmp_path / "probed", rounds=48)
  assert begin.called and probed["params_digest"] == plain["params_digest"]
  result = runs.replay(store)
  assert (result["matched"], result["first_mismatch"]) == (16, None)

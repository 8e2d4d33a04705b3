"""Ordinary training keeps its learners and its loss under the defaults."""

import dataclasses
import itertools
import json
import math
import pathlib
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax.training.train_state import TrainState

import ddiloco
from ddiloco.config import from_dict
from ddiloco.protocol.guard import conduct
from experiments._runner import outcomes, verdicts
from experiments._runner.claims import BeyondNoiseClaim, WorstSeedClaim
from experiments.studies import ordinary
from experiments.studies._workloads import config as workload_config
from experiments.studies._workloads import draws
from experiments.studies._workloads.draws import Workload
from experiments.studies._workloads.program import Program
from tests.configs import STRICT_GUARD
from tests.live.processes import DEADLINE_S
from tests.sim import runs

TWO = (1.0, 1.25)
# Each is a kind of run that a guard can mistake for a fault.
CASES = {
  "another alphabet joins": Workload(
    data="one differs", event="joins", event_round=144, recipe="auto"
  ),
  "new data under SGD": Workload(optimizer="sgd", data="one changes"),
  "a new schedule joins": Workload(
    schedule="drop", event="joins", event_round=190
  ),
  "warm-up without a syncer": Workload(
    schedule="warmup",
    reports="nothing",
    event="syncer away",
    event_round=22,
    slowdowns=TWO,
  ),
  "lone warm restart": Workload(
    schedule="restarts", reports="nothing", event="leaves", slowdowns=TWO
  ),
  "unfreezing below zero": Workload(
    schedule="unfreeze", reports="negative loss", slowdowns=TWO
  ),
  "growing steps, alone": Workload(growth_steps=48, slowdowns=(1.0,)),
  "growing steps beside an idle peer": Workload(
    growth_steps=48, has_idle_peer=True, slowdowns=TWO
  ),
}
# In each, the updates or the loss of a healthy learner jump.
OUTSIZED = {
  "a drifting task": Workload(
    "drifting", data="one changes", drift_rounds=50, slowdowns=TWO
  ),
  "a solver with new data": Workload(
    "k-means", data="one changes", starts_solved=True, slowdowns=TWO
  ),
  "an idle peer and no loss": Workload(
    "images", reports="nothing", has_idle_peer=True, slowdowns=TWO
  ),
  "a layer initializes itself": Workload("normalized", event="joins"),
}


# In each, a learner's own loss is well above that of the merged model.
FLAT_CASES = {
  # Noise makes about one of four learners look harmful, so it needs many.
  "a plateau": Workload("plateau", batch=4, slowdowns=(1.0,) * 16),
  "GRPO with a slow learner": Workload("policy", slowdowns=(1, 1, 1, 2.0)),
  "GRPO whose peer leaves": Workload(
    "policy", event="leaves", event_round=30, slowdowns=(1.0, 1.0)
  ),
}


def test_the_published_seeds_draw_every_practice_often():
  first = ordinary.STUDY.first_seed
  drawn = [draws.draw(first + i) for i in range(ordinary.STUDY.seeds)]
  assert len(set(drawn)) == len(drawn) and drawn[7] == draws.draw(first + 7)
  assert sum(x.batch in draws.TINY_BATCHES for x in drawn) >= 20
  assert sum(x.has_idle_peer for x in drawn) >= 10
  assert sum(x.growth_steps > 0 and not x.last for x in drawn) >= 3
  assert sum(x.growth_steps > 0 and x.last > 0 for x in drawn) >= 10
  others = draws.DRIFTING_MODELS, draws.SOLVERS, (draws.SELF_INITIALIZING,)
  assert all(sum(x.model in kind for x in drawn) >= 9 for kind in others)
  models = itertools.chain(draws.MODELS, draws.FLAT_MODELS, *others)
  assert {x.model for x in drawn} == set(models)
  axes = {
    "model": draws.FLAT_MODELS,
    "rounds": (draws.ROUNDS, draws.LONG_ROUNDS),
    "optimizer": draws.OPTIMIZERS,
    "schedule": draws.SCHEDULES,
    "reports": draws.REPORTS,
    "data": draws.DATA,
    "event": draws.EVENTS,
  }
  for axis, values in axes.items():
    for value in values:
      assert sum(getattr(x, axis) == value for x in drawn) >= 2


def test_one_bad_seed_fails_a_claim_about_the_worst():
  by_label = {"a": [1.0, 1.04, 0.96], "b": [1.0, 1.0, 1.0]}
  kept = [
    {"labels": {"x": label}, "seed": seed, "loss": loss}
    for label, values in by_label.items()
    for seed, loss in enumerate(values)
  ]
  claim = WorstSeedClaim("", {"x": "a"}, {"x": "b"}, below=3)
  assert verdicts.judge({"runs": kept}, claim) == ("4.00% (seed 1)", "fails")
  assert verdicts.judge({"runs": kept}, claim._replace(below=5))[1] == "holds"


def test_a_seeds_own_noise_is_subtracted_from_its_cost():
  kept = [
    {"labels": {"x": "a"}, "seed": 0, "loss": 1.1, "noise": 0.5},
    {"labels": {"x": "b"}, "seed": 0, "loss": 1.0, "noise": 0.09},
    {"labels": {"x": "a"}, "seed": 1, "loss": 1.05},
    {"labels": {"x": "b"}, "seed": 1, "loss": 1.0, "noise": 0.02},
  ]
  claim = BeyondNoiseClaim("", {"x": "a"}, {"x": "b"}, below=4)
  assert verdicts.judge({"runs": kept}, claim) == ("3.00% (seed 1)", "holds")


@pytest.mark.parametrize(
  ("curve", "expected"),
  [
    ([1, 1, 9, 2, 2.1, 1, 1.03], {"noise": 0.05}),
    ([9, 5, 4, 3], {"noise": 0.0}),
    ([1, 2], {}),
  ],
)
def test_noise_is_the_largest_late_rise_of_the_loss(curve, expected, tmp_path):
  lines = [json.dumps({"loss": loss}) for loss in curve]
  (tmp_path / "eval.jsonl").write_text("\n".join(lines))
  assert outcomes.read_noise(tmp_path) == expected


def simulate(workload, workdir, **sync):
  config = from_dict(workload_config.make_config(workload).to_dict())
  config = config.with_keys("sync", **sync)
  assert config.sync.interval_steps == 24
  workdir.mkdir()
  store = runs.train(workdir, config, seed=0, faults=config.faults)
  commits = runs.commits(store)
  assert max(commits) >= workload.rounds  # Not every number is a round.
  return commits[max(commits)].health, runs.summary(workdir)


def check_simulated(workload, tmp_path):
  health, summary = simulate(workload, tmp_path / "on")
  assert len(health.learners) == len(workload.slowdowns)
  assert not any(x.dismissed_life or x.excluded for x in health.learners)
  assert not any("exclude" in text for text in summary["warnings"])
  assert summary["eval"]["loss"] < 0.9 * summary["eval"]["initial_loss"]
  if any(x.limited or x.refused for x in health.learners):
    _, unguarded = simulate(workload, tmp_path / "off", outlier_factor=0.0)
    assert summary["eval"]["loss"] < 1.03 * unguarded["eval"]["loss"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [28, 39])
@pytest.mark.soak
def test_a_drawn_workload_is_left_alone(seed, tmp_path):
  # Near zero, the held-out data is harder, and its loss need not fall much.
  workload = draws.draw(seed, extremes=False)
  workload = dataclasses.replace(workload, course="falls")
  check_simulated(workload, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("case", CASES)
def test_a_difficult_workload_is_left_alone(case, tmp_path):
  check_simulated(CASES[case], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("case", OUTSIZED)
@pytest.mark.ci_cases("a solver with new data")
def test_loops_train_as_without_a_guard(case, tmp_path):
  workload = dataclasses.replace(OUTSIZED[case], as_loop=True)
  _, summary = simulate(workload, tmp_path / "on")
  _, unguarded = simulate(workload, tmp_path / "off", outlier_factor=0.0)
  assert summary["params_digest"] == unguarded["params_digest"]
  assert summary["eval"]["loss"] < 0.9 * summary["eval"]["initial_loss"]
  strict, _ = simulate(workload, tmp_path / "strict", **STRICT_GUARD)
  is_alike = workload.model == draws.SELF_INITIALIZING  # All learners jump.
  assert any(x.limited or x.refused for x in strict.learners) != is_alike


@pytest.mark.parametrize(
  "as_loop",
  [
    pytest.param(False, marks=pytest.mark.soak),
    pytest.param(True, marks=pytest.mark.slow),
  ],
)
@pytest.mark.parametrize("case", FLAT_CASES)
@pytest.mark.ci_cases("GRPO whose peer leaves-True")
def test_a_loss_that_does_not_fall_is_no_harm(case, as_loop, tmp_path):
  workload = dataclasses.replace(FLAT_CASES[case], as_loop=as_loop)
  health, summary = simulate(workload, tmp_path / "on")
  assert not any(x.refused or x.dismissed_life for x in health.learners)
  _, unguarded = simulate(workload, tmp_path / "off", outlier_factor=0.0)
  assert summary["eval"]["loss"] < 1.01 * unguarded["eval"]["loss"]


@pytest.mark.soak
@pytest.mark.parametrize("case", FLAT_CASES)
def test_the_merged_model_alone_would_take_that_loss_for_harm(
  case, tmp_path, monkeypatch
):
  monkeypatch.setattr(conduct, "find_peer_loss", lambda *_: -math.inf)
  health, _ = simulate(FLAT_CASES[case], tmp_path / "on")
  assert any(x.harm for x in health.learners)


@pytest.mark.soak
def test_a_slow_learners_fresh_optimizer_does_not_get_it_restarted(tmp_path):
  workload = Workload(
    "plateau",
    "adagrad",
    "unfreeze",
    slowdowns=(1.0, 2.0),
    schedule_step=110,
    rounds=400,
  )
  health, _ = simulate(workload, tmp_path / "on")
  assert health.learners[1].refused and not health.learners[1].dismissed_life


@pytest.mark.soak
@pytest.mark.parametrize("seed", [28, 39, 5, 11])
def test_a_drawn_workload_keeps_its_work_on_a_slow_store(seed, tmp_path):
  workload = draws.draw(seed, extremes=False)
  config = from_dict(workload_config.make_config(workload).to_dict())
  config = config.with_keys("sim", delay_s=3 * config.sim.step_s)
  store = runs.train(tmp_path, config, seed=0, faults=config.faults)
  health, summary = (
    runs.commits(store)[draws.ROUNDS].health,
    runs.summary(tmp_path),
  )
  assert summary["throttled_because"]
  assert not any(x.dismissed_life or x.excluded for x in health.learners)
  assert summary["tokens_merged"] >= 0.8 * summary["tokens_processed"]


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.parametrize(
  "case", ["unfreezing below zero", "new data under SGD"]
)
@pytest.mark.long
def test_joined_loops_are_left_alone(case, tmp_path):
  workload = dataclasses.replace(
    CASES[case], slowdowns=(1.0, 1.5), schedule_step=60, data_round=48
  )
  joined = threading.Barrier(2, timeout=3 * DEADLINE_S)

  def train(m):
    program = Program(workload, 0, m)
    state = program.init()
    program.step(state, range(64), 0)  # It compiles.
    options = {"learner": m, "syncer": m == 0, "stop": {"rounds": 144}}
    with ddiloco.join(tmp_path, state.params, **options) as island:
      state = program.with_params(state, island.params)
      joined.wait()
      for first in itertools.count(0, 64):
        time.sleep(0.05 * workload.slowdowns[m])
        batch = program.batch(first, 64)
        state, metrics = program.step(state, batch, island.round)
        params = island.step(
          state.params, tokens=64, loss=metrics, opt_state=state.optimizer
        )
        state = program.with_params(state, params)
        if island.over:
          break
    assert island.over == "completed"
    assert state.steps > workload.schedule_step
    return program.evaluate(island.params)["loss"]

  with ThreadPoolExecutor(2) as threads:
    assert max(threads.map(train, range(2))) < 4.5  # It starts at 5.6.
  updates = ddiloco.load_tables(tmp_path).updates
  assert set(updates["learner"][updates["round"] > 120]) == {0, 1}
  assert np.mean(updates["refusal"] == "outlier") < 0.05


@pytest.mark.live
@pytest.mark.soak
def test_the_readmes_loop_runs_twice_with_a_cosine_schedule(tmp_path):
  readme = (pathlib.Path(__file__).parents[2] / "README.md").read_text("utf-8")
  (code,) = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)
  code = re.sub('"gs://.*?"', lambda _: repr(str(tmp_path)), code)
  schedule = optax.cosine_decay_schedule(0.05, 150, alpha=0.01)
  optimizer = optax.adam(schedule)

  @jax.jit
  def train_step(state, batch):
    def compute_loss(params):
      return jnp.mean((jnp.stack(params) - batch) ** 2)

    loss, grads = jax.value_and_grad(compute_loss)(state.params["w"])
    return state.apply_gradients(grads={"w": grads}), loss

  def read(mean):
    rng = np.random.default_rng(mean)
    for _ in range(240):
      time.sleep(0.03)
      yield rng.normal(mean, 0.3, (24, 32)).astype("f")

  for mean in 1, 2:
    params = {"w": [jnp.zeros(32) for _ in range(24)]}
    state = TrainState.create(apply_fn=None, params=params, tx=optimizer)
    names = {"state": state, "train_step": train_step, "schedule": schedule}
    names |= {"learner": 0, "read_batches": lambda seed, mean=mean: read(mean)}
    exec(code, names)
    assert names["state"].step == 240
    assert np.mean(names["island"].params["w"]) > mean - 0.7
  assert "outlier" not in ddiloco.load_tables(tmp_path).updates["refusal"]

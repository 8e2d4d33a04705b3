"""Whole runs with the example extensions."""

import dataclasses
import json

import jax
import numpy as np
import pytest

import ddiloco
from ddiloco.checks.selftest import devices
from ddiloco.checks.selftest.record import CheckResult
from ddiloco.config import ConfigError
from ddiloco.live.run import resolving
from ddiloco.planning import chips, forecast, plan
from ddiloco.planning.assumptions import Assumptions
from experiments.flagship import config as flagship
from tests.configs import CONSTANT_H, override_sgd
from tests.engine.steering import worlds
from tests.engine.steering.schedules_test import rates  # noqa: F401 - a fixture
from tests.extensions.examples import INVERSE_SQRT, MEDIAN, ROW_INT8, SIGNUM
from tests.launch.commands import SMALL, assert_user_error, done, launch
from tests.live import processes
from tests.lm.tiny import tiny_config, write_text
from tests.loop import own_loop
from tests.sim import runs
from tests.sim.small import make_config

MISTAKES = "tests.extensions.mistakes"
EXCHANGED = {
  "merge": {"rule": MEDIAN},
  "codec": {"up": ROW_INT8, "down": ROW_INT8},
}


def test_a_mistake_creates_no_run(tmp_path):
  wrong = f"--config.merge.rule={MISTAKES}:keeps_the_first_axis"
  result = launch("simulate", SMALL, wrong, f"--workdir={tmp_path}")
  assert_user_error(result, "merge.rule = ", "ddiloco.extensions.MergeRule")
  assert not list(tmp_path.glob("exchange/commit/*"))


@pytest.mark.soak
def test_a_rule_that_fails_later_stops_the_run_with_its_name(tmp_path):
  wrong = f"--config.merge.rule={MISTAKES}:overflows"
  result = launch("simulate", SMALL, wrong, f"--workdir={tmp_path}")
  assert result.code == 1 and "is not committed" in result.out, result
  assert list(tmp_path.glob("exchange/commit/*"))


@pytest.mark.soak
def test_a_run_with_all_four_is_steered_recovers_and_replays(tmp_path, rates):  # noqa: F811
  inner = {"name": SIGNUM, "schedule": INVERSE_SQRT, "on_overwrite": "scale"}
  config = tiny_config(
    write_text(tmp_path / "text"),
    learners={"count": 3},
    model={"width": 16, "hidden": 16},
    sync={"num_fragments": 2, "interval_steps": 4} | CONSTANT_H,
    syncer={"shards": 2},
    inner=inner | {"clock": "round", "warmup": 4, "learning_rate": 0.01},
    stop={"rounds": 52},
    **EXCHANGED,
  )
  resolving.settle_config(tmp_path, config, started=False)
  faults = (
    "at round 12 kill learner 1 for 0.1s; at round 20 kill syncer for 0.1s"
  )
  world = worlds.begin(config, faults, arrays=True, cache=str(tmp_path))
  for word, why in [
    (f"inner.schedule={MISTAKES}:raises", "KeyError"),
    (f"inner.schedule={MISTAKES}:ends_at_500 inner.decay=9", "resume it with"),
  ]:
    with pytest.raises(ConfigError, match=why):
      worlds.steer(world, 8, *word.split(), workdir=tmp_path)
  worlds.steer(world, 8, "inner.learning_rate=0.02", workdir=tmp_path)
  worlds.steer(world, 16, "inner.schedule=constant", workdir=tmp_path)
  # Learner 1 is back by then. One that starts follows waiting requests at once.
  worlds.steer(world, 34, f"inner.schedule={INVERSE_SQRT}", workdir=tmp_path)
  store = worlds.finish(world)

  doubled, constant, back = (change.round for change in worlds.changes(world))
  assert min(rates) < doubled < constant < back < max(rates)
  for t in (t for t in rates if t >= 4):
    peak = 0.02 if t >= doubled else 0.01
    expected = peak if constant <= t < back else peak * (4 / t) ** 0.5
    assert all(x == pytest.approx(expected) for x in rates[t]), t
  lives = runs.history_lib.load(store).lives
  assert any(life.header.donor for life in lives)
  result = runs.replay(store)
  assert (result["matched"], result["first_mismatch"]) == (26, None)


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_an_island_of_two_processes_trains_and_is_exported(tmp_path):
  flags = processes.run_flags(
    tmp_path / "run",
    learners_count=1,
    learners_slowdown="(1.0,)",
    learners_devices="(2,)",
    learners_processes="(2,)",
    learners_mesh="(1,2,1)",
    sync_quorum_min=1,
    stop_rounds=30,
    merge_rule=MEDIAN,
    codec_up=ROW_INT8,
    codec_down=ROW_INT8,
    inner_name=SIGNUM,
    inner_schedule=INVERSE_SQRT,
  )
  with processes.commands_in(tmp_path) as commands:
    run = commands.start("local", *flags, workdir=tmp_path / "run")
    assert run.finish() == 0, run.explain()
  first, *_, last = runs.lines(tmp_path / "run")
  assert last["loss"] < first["loss"]
  log = (tmp_path / "run/logs/learner-0.log").read_text()
  assert "other bits" not in log
  assert ROW_INT8 in (tmp_path / "run/report.html").read_text()
  done(
    "export", f"--workdir={tmp_path / 'run'}", f"--output={tmp_path / 'out'}"
  )


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_a_joined_loop_exchanges_through_them(
  tmp_path, tmp_path_factory, monkeypatch
):
  # The syncer must find a module that only the script's sys.path has.
  scripts = tmp_path_factory.mktemp("scripts")
  (scripts / "beside_the_script.py").write_text(
    f"from {MEDIAN.replace(':', ' import ')}"
  )
  monkeypatch.syspath_prepend(scripts)
  rule = {"merge": {"rule": "beside_the_script:median"}}
  settings = own_loop.SETTINGS | EXCHANGED | rule
  start = own_loop.params(1.0)
  with ddiloco.join(tmp_path, start, learner=0, **settings) as island:
    tree = island.params
    while island.round < 8:
      tree = own_loop.train(island, tree, 1)
  stored = json.loads((tmp_path / "config.json").read_text())["config"]
  assert stored["codec"]["down"] == ROW_INT8
  final = ddiloco.load_params(tmp_path, like=start)
  assert jax.tree.all(jax.tree.map(np.array_equal, final, island.params))
  assert jax.tree.all(jax.tree.map(lambda x, y: np.all(x < y), final, start))


@pytest.mark.soak
def test_the_selftest_tries_a_users_codec_of_steps(monkeypatch):
  monkeypatch.setattr(devices, "CHAINED_STEPS", 8)
  outcome = devices.check_codec_bits(
    make_config(**EXCHANGED), jax.devices()[:2], ()
  )
  assert outcome == CheckResult(
    "ok", f"{ROW_INT8} decode to the same bits as a CPU"
  )


@pytest.mark.soak
def test_the_plan_counts_the_bytes_of_a_codec_and_the_memory_of_a_rule():
  values = flagship.get_config().to_dict()
  config = override_sgd(values, {})  # A user's rule selects that step.
  slices = chips.parse_islands("4*v5p:4x4x4")
  assumed = Assumptions(wan_gbps=10.0)
  usual = plan.balance(config, slices, plan.model_of(config), assumed, {})
  own = dataclasses.replace(usual, config=override_sgd(values, EXCHANGED))
  before, after = forecast.Run(usual), forecast.Run(own)
  assert 1 < sum(after.sizes.answer) / usual.model.parameters < 1.05
  added = after.syncer_load().memory_bytes - before.syncer_load().memory_bytes
  assert 1 <= added / max(after.sizes.params) <= 3 * 4

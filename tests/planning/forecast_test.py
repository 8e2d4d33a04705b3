"""The plan counts the syncer, joins, take-overs, checkpoints and dollars."""

import dataclasses

import pytest

from ddiloco.config import ConfigError
from ddiloco.planning import chips, forecast, plan, planner, terminal
from ddiloco.planning import costs as costs_lib
from ddiloco.planning.assumptions import Assumptions, Prices
from ddiloco.protocol import throttle
from experiments.flagship import config as flagship
from tests.configs import override, override_sgd
from tests.planning import helpers

SLICES = chips.parse_islands("2*v5p:4x4x4,2*v6e:8x8")
MODEL_BYTES, PARAMETERS = 47.06e9, 11.765e9
STEP_BYTES = 3.31e9  # two-bit codes and their scales, of all fragments
INTERVAL_S = 96 * 0.809
OVERWRITING = {"keep_progress": False}
AT_ONCE = {"codec": {"down_full_every": 2}, "syncer": {"large": "off"}}


def make_config(**groups):
  return override_sgd(flagship.get_config().to_dict(), groups)


@pytest.fixture(scope="module", name="base")
def base_fixture():
  config = make_config()
  assumed = Assumptions(wan_gbps=2.0)
  return plan.balance(config, SLICES, plan.model_of(config), assumed, {})


def varied(base, assumed=None, **groups):
  """The flagship with other keys or assumptions."""
  return dataclasses.replace(
    base,
    config=make_config(**groups),
    assumed=dataclasses.replace(base.assumed, **(assumed or {})),
  )


def near(value):
  return pytest.approx(value, rel=0.02)


def test_the_flagship_is_predicted_to_meet_its_requirements(base):
  config = override(flagship.get_config().to_dict(), {})
  shipped = dataclasses.replace(base, config=config)
  assert config.outer.name == "adaptive"
  made = forecast.make_forecast(shipped)
  predicted = forecast.predict(config, SLICES, base.assumed)
  assert predicted == made.prediction and made.copy_s == near(188)
  assert predicted.rounds_per_step == predicted.merged_share == 1
  overwriting = forecast.make_forecast(varied(base, sync=OVERWRITING))
  assert 0.9 < overwriting.prediction.merged_share < 1
  assert 0 < predicted.start_copies < 1 and 1.2 < predicted.rejoin_copies < 1.5
  assert 1 < predicted.takeover_steps < 10
  # Besides the model and its chains come the steps of half of the join.
  meanwhile = STEP_BYTES * made.rejoin_s / INTERVAL_S / 2
  chains = made.rejoin_bytes - MODEL_BYTES - meanwhile
  assert 1.5 * STEP_BYTES < chains < 3.5 * STEP_BYTES


def test_compiling_delays_a_join_only_if_it_outlasts_the_download(base):
  none, short, long = (
    forecast.make_forecast(varied(base, {"compile_s": seconds}))
    for seconds in (0.0, 200.0, 600.0)
  )
  assert short.rejoin_s == none.rejoin_s > 200
  assert none.start_s < 200 < short.start_s < 210
  assert 600 < long.rejoin_s == long.start_s < 610


@pytest.mark.parametrize(
  "momentum, shards, per_parameter, stored", [(0.0, 1, 10, 2), (0.9, 2, 14, 3)]
)
def test_the_syncers_needs(base, momentum, shards, per_parameter, stored):
  setting = varied(
    base, outer={"momentum": momentum}, syncer={"shards": shards}
  )
  load = forecast.make_forecast(setting).syncer
  gbit_per_byte = 8 / 1e9 / INTERVAL_S / shards
  assert load.in_gbps == near(4 * STEP_BYTES * gbit_per_byte)
  written = STEP_BYTES + stored * MODEL_BYTES / 8
  assert load.out_gbps == near(written * gbit_per_byte)
  assert load.memory_bytes == near(per_parameter * PARAMETERS / shards)
  assert load.cores == near(17e-9 * PARAMETERS / INTERVAL_S / shards)


@pytest.mark.parametrize("assumed", [{"syncer_gbps": 0.8}, {"syncer_cores": 1}])
def test_a_slow_syncer_slows_rounds_and_gets_shards(base, assumed):
  setting = varied(base, assumed)
  assert forecast.make_forecast(setting).prediction.rounds_per_step < 0.7
  advised, _ = helpers.advise(setting)
  assert advised.config.syncer.shards > 1
  assert forecast.make_forecast(advised).prediction.rounds_per_step == 1


@pytest.mark.parametrize("sync", [{}, OVERWRITING], ids=str)
def test_a_slow_uplink_lengthens_the_interval_and_gets_a_warning(base, sync):
  fast_syncer = {"syncer_gbps": 1000.0, "request_gbps": 100.0}
  setting = varied(base, fast_syncer, codec={"up": "f32"}, sync=sync)
  outlook = costs_lib.make_outlook(setting, Prices())
  made, least = outlook.forecast, MODEL_BYTES / 250e6 / 0.809
  assert least < made.real_interval_steps < 1.3 * least
  assert made.prediction.merged_share > 0.95
  (warning,) = costs_lib.outlook_warnings(outlook, setting.config)
  assert f"the real H is about {made.real_interval_steps:.0f}," in warning


@pytest.mark.parametrize("sync, share", [({}, 1.0), (OVERWRITING, 0.9)])
def test_a_full_downlink_sets_the_pace(base, sync, share):
  made = forecast.make_forecast(varied(base, codec={"down": "none"}, sync=sync))
  assert made.real_interval_steps == near(MODEL_BYTES / 250e6 / 0.809)
  assert made.prediction.merged_share == near(share)


def test_the_forecast_follows_the_syncers_rule(base, monkeypatch):
  need = throttle.Need(step_ns=round(3 * base.step_s * 1e9), sync_ns=0)
  monkeypatch.setattr(throttle, "compute_need", lambda *_: need)
  assert forecast.make_forecast(base).real_interval_steps == near(3 * 96)


def test_a_long_overlap_loses_tokens_and_gets_a_warning(base):
  sync = OVERWRITING | {"overlap_steps": 48}
  setting = varied(base, {"latency_s": 2.0}, sync=sync)
  outlook = costs_lib.make_outlook(setting, Prices())
  warnings = costs_lib.outlook_warnings(outlook, setting.config)
  assert "lower sync.overlap_steps" in " ".join(warnings)


def test_learners_that_wait_keep_the_configured_interval(base):
  sync = {"wait": "exact", "grace": False}
  made = forecast.make_forecast(varied(base, {"wan_gbps": 0.3}, sync=sync))
  assert made.real_interval_steps == 96
  assert made.prediction.merged_share == pytest.approx(1 - 3 / 96)


def test_checkpoints_take_a_bounded_share_of_the_time(base):
  made = forecast.make_forecast(varied(base, {"checkpoint_gbps": 20.0}))
  saved = made.checkpoints
  assert saved.bytes == near(3 * MODEL_BYTES) and not saved.over_wan
  assert (saved.write_s, saved.interval_s) == (near(56.5), near(565))
  assert made.optimizer_from == "checkpoint"
  none = forecast.make_forecast(
    varied(base, live={"checkpoint_every_steps": 0})
  )
  assert none.checkpoints is None and none.optimizer_from == "peer"
  # A quarter of a copy shares the donor's link with its updates.
  transfer_s = none.rejoin_s - (made.rejoin_s - saved.write_s)
  assert transfer_s == near(MODEL_BYTES / 4 / (250e6 - STEP_BYTES / INTERVAL_S))


def test_daily_costs(base):
  def paid(setting, **prices):
    made = forecast.make_forecast(setting)
    return costs_lib.per_day(setting, made, Prices(**prices))

  intervals = 86_400 / INTERVAL_S
  costs = paid(base, local_islands=1)
  assert costs.egress_bytes == near(3 * 2 * STEP_BYTES * intervals)
  assert costs.egress_usd == near(costs.egress_bytes / 2**30 * 0.02)
  deleted = (5 * STEP_BYTES + 2 * MODEL_BYTES / 8) * intervals
  assert costs.soft_delete_usd == near(deleted / 2**30 * 7 * 0.02 / 30)
  assert deleted / 2**23 < costs.writes < 2.5 * deleted / 2**23  # 8 MiB parts
  assert costs.requests_usd == near(costs.writes * 5e-6 + costs.reads * 4e-7)
  cheap = paid(base, soft_delete_days=0, egress_usd=0)
  assert cheap.total_usd == costs.requests_usd
  far = varied(base, {"checkpoint_gbps": 0}, live={"checkpoints": "gs://b/c"})
  more = paid(far, local_islands=1)
  assert more.egress_bytes > costs.egress_bytes
  assert more.deleted_bytes > costs.deleted_bytes


@pytest.mark.parametrize(
  "assumed, groups, words",
  [
    ({"wan_gbps": 1.0}, AT_ONCE, "are deleted after"),
    ({"syncer_memory_gb": 64}, {}, "needs 118 GB .*shards to at least 2"),
    ({}, {"learners": {"count": 5}, "sync": {"quorum_min": 5}}, "no round"),
  ],
)
def test_what_cannot_work_is_refused(base, assumed, groups, words):
  setting = varied(base, assumed, **groups)
  with pytest.raises(ConfigError, match=words):
    forecast.make_forecast(setting)


@pytest.mark.slow
@pytest.mark.parametrize("memory_gb, refused", [(0, False), (1, True)])
def test_a_plan_is_refused_only_if_its_suggestions_fail_too(memory_gb, refused):
  assumed = Assumptions(wan_gbps=2, syncer_memory_gb=memory_gb)
  config = make_config(learners={"count": 5}, sync={"quorum_min": 5})
  made = planner.make_plan(config, SLICES, assumed, compiling=False)
  assert "no round can close" in made.outlook.refusal
  text = terminal.text(made)
  assert "the config as it is cannot work" in text
  assert ("of memory" in made.refusal) == refused
  assert ("a day: total" in text) != refused


def test_cores_do_not_shorten_the_serial_part_of_a_merge(base):
  def merge_s(cores):
    assumed = {"syncer_cores": cores, "syncer_serial_share": 0.25}
    return varied(base, assumed).exchange.merge_s

  assert merge_s(3) == near(merge_s(1) / 2)
  assert merge_s(1000) == near(merge_s(1) / 4)
  assert merge_s(0.5) == near(2 * merge_s(1))


def test_a_serial_merge_gets_shards_and_a_longer_overlap(base):
  def advise(share):
    assumed = {"syncer_serial_share": share}
    return helpers.advise(varied(base, assumed, outer={"spectral": True}))[0]

  parallel, serial = advise(0.0), advise(1.0)
  assert parallel.config.syncer.shards == 1 < serial.config.syncer.shards
  assert parallel.config.sync.overlap_steps < serial.config.sync.overlap_steps
  assert forecast.make_forecast(serial).prediction.rounds_per_step == 1

"""The planner: batches, rounds, failures, what it suggests and warns of."""

import dataclasses
import json
import math
import re

import pytest

from ddiloco.config import ConfigError, from_dict
from ddiloco.config.types import Wait
from ddiloco.engine import loading
from ddiloco.planning import (
  aot,
  cautions,
  chips,
  costs,
  forecast,
  island,
  pages,
  plan,
  planner,
  terminal,
)
from ddiloco.planning.assumptions import Assumptions, Prices
from ddiloco.planning.bandwidth import Link
from ddiloco.planning.goodput import Cluster
from ddiloco.report.formats import size
from experiments.quickstart import config as quickstart
from experiments.tpu import config as tpu
from tests.configs import override_sgd
from tests.planning import helpers
from tests.report.whole_page import Page

TWO_KINDS = chips.parse_islands("2*v5p:4x4x4,2*v6e:8x8")
FAST = Assumptions(wan_gbps=50.0)
OVERWRITING = {"keep_progress": False}


def large(**groups):
  """The config for TPUs, single keys replaced."""
  return override_sgd(tpu.get_config("dense_2b").to_dict(), groups)


@pytest.fixture(scope="module", name="model")
def model_fixture():
  return plan.model_of(large())


def placed(config, model=None, assumed=FAST, slices=TWO_KINDS, floors=None):
  """A config on islands; `assumed` as a whole, or what is not as in FAST."""
  if isinstance(assumed, dict):
    assumed = dataclasses.replace(FAST, **assumed)
  model = model or plan.model_of(config)
  return plan.balance(config, slices, model, assumed, floors or {})


# --- Batches ----------------------------------------------------------------


def test_unlike_slices_finish_together(model):
  islands = placed(large(), model).islands
  times = [made.step_s for made in islands]
  assert max(times) / min(times) < 1.01
  # A v6e chip is twice as fast as a v5p chip.
  assert islands[2].batch == 2 * islands[0].batch
  assert islands[0].step_s == pytest.approx(
    islands[0].batch * model.flops_per_sample / (64 * 459e12 * 0.4)
  )


def test_a_compiled_step_can_only_be_slower(model):
  floors = {"v6e:8x8": 1.0}
  islands = placed(large(), model, floors=floors).islands
  assert [made.compiled for made in islands] == [False, False, True, True]
  assert islands[2].step_s == islands[2].batch * 1.0
  same = placed(large(), model, floors={"v6e:8x8": 1e-9}).islands
  assert same[2].step_s == placed(large(), model).islands[2].step_s


def test_each_island_has_its_own_step_settings(model):
  learners = {
    "microbatches": (1, 1, 1, 4),
    "remat": ("model", "none", "model", "model"),
    "attention": ("model", "model", "plain", "model"),
    "batch_size": (256,),
  }
  slices = chips.parse_islands("4*v5p:4x4x4")
  setting = placed(large(learners=learners), model, slices=slices)
  assert [x.batch_unit for x in setting.islands] == [64, 64, 64, 256]
  usual, saving, plain, accumulating = setting.as_configured().islands
  assert 0.75 * usual.step_s < saving.step_s < 0.9 * usual.step_s
  assert plain.step_s > usual.step_s == pytest.approx(accumulating.step_s)
  advised, _ = helpers.advise(setting)
  assert advised.config.learners.batch_size[3] % 256 == 0
  own = island.on_slice(setting.config, slices[3], 256, learner=3)
  assert own.learners.microbatches == (4,)


# --- Rounds -----------------------------------------------------------------


@pytest.mark.parametrize("fragments, interval", [(24, 24), (24, 96), (6, 4)])
def test_a_round_is_what_its_fragments_take(fragments, interval):
  sync = {
    "num_fragments": fragments,
    "interval_steps": interval,
    "fragmentation": "balanced_sub_tensor",
  }
  config = large(sync=sync, codec={"up": "int4", "down": "none"})
  setting = placed(
    config,
    assumed=Assumptions(
      wan_gbps=8.0,
      latency_s=0.02,
      syncer_latency_s=0.005,
      syncer_cores=2,
      syncer_serial_share=0.0,
      syncer_gbps=16.0,
      request_gbps=1e6,
    ),
  )
  made, step_s = setting.exchange, setting.step_s
  up, down = loading.traffic_bytes(
    config, loading.lay_out(config, setting.model.params)
  )
  due = [
    [p for p in range(fragments) if p * interval // fragments == t]
    for t in range(interval)
  ]
  seconds = [
    sum(up[p] + down[p] for p in now) / 1e9
    + sum(down[p] for p in now) / 4 * (4 * plan.VALUE_NS + plan.STEP_NS) / 2e9
    + sum(4 * up[p] + down[p] for p in now) / 2e9
    # Answers and versions are large: each manifest takes a round trip more.
    + ((8 + 4) * 0.02 + (10 + 4) * 0.005)
    for now in due
    if now
  ]
  assert made.round_s == pytest.approx(max(seconds))
  assert min(seconds) <= made.usual_s <= max(seconds)
  assert made.mean_gbps == pytest.approx(
    8 * sum(down) / 1e9 / interval / step_s
  )
  assert made.slack_s == pytest.approx(2 * step_s - max(seconds))


def test_grace_is_the_protocols(model):
  setting = placed(large(), model, {"wan_gbps": 1e6})
  made = setting.exchange
  expected = min(max(0.9 * made.slack_s, 0), setting.step_s)
  assert made.grace_s == pytest.approx(expected)
  off = large(sync={"grace": False})
  none = placed(off, model, {"wan_gbps": 1e6}).exchange
  assert none.grace_s == 0.0


# --- Failures ---------------------------------------------------------------


def test_how_often_a_quorum_is_there():
  all_four, just_three = 0.9**4, 4 * 0.9**3 * 0.1
  assert plan.quorum_up(4, 4, 0.9) == pytest.approx(all_four)
  assert plan.quorum_up(4, 3, 0.9) == pytest.approx(all_four + just_three)


def test_decoupled_islands_outlast_one_run(model):
  found = {}
  for years in (0.01, 1.0):
    assumed = Assumptions(wan_gbps=2, mtbi_years=years, restart_s=600)
    found[years] = plan.failures(placed(large(), model, assumed))
    decoupled, data_parallel = found[years]
    assert decoupled.goodput > data_parallel.goodput
    assert decoupled.uptime >= decoupled.goodput
  worse, better = (found[years][0].goodput for years in (0.01, 1.0))
  assert worse < better < 1.0


def test_a_budget_is_tokens_over_speed(model):
  setting = placed(large(stop={"tokens": 10**12}), model)
  due = plan.budget(setting, 0.5)
  per_s = sum(made.batch * 2048 / made.step_s for made in setting.islands)
  assert due.days == pytest.approx(10**12 / (per_s * 0.5) / 86_400)
  assert due.chip_hours == pytest.approx(due.days * 24 * 256)


def test_restore_points_have_a_size_and_a_price(model):
  setting = placed(large(outer={"momentum": 0.5}), model)
  each, prices = 4 * model.parameters, Prices(soft_delete_days=0.0)
  said = costs.describe_restore_points(setting, 30.0, prices)
  assert said.startswith(f"{size(each)} every 1 h")
  assert f"up to {size(7 * each)} kept" in said
  off = placed(large(snapshot={"restore_hours": (0.0,)}), model)
  assert not costs.describe_restore_points(off, 30.0, prices)


# --- Suggestions and warnings -----------------------------------------------


def test_what_is_suggested_works_and_is_less_with_less_bandwidth(model):
  kept = []
  for gbps in (0.5, 3.0, 300.0):
    fast_store = {"syncer_gbps": 1200.0, "request_gbps": 300.0}
    # Far from the store, round trips limit f32 fragments on any link.
    link = {"wan_gbps": gbps, "latency_s": 0.05 if gbps < 300 else 0.001}
    setting = placed(large(), model, link | fast_store)
    made, suggestions = helpers.advise(setting)
    predicted = forecast.make_forecast(made).prediction
    assert predicted.rounds_per_step == 1 and predicted.merged_share > 0.85
    assert made.exchange.mean_gbps <= gbps
    assert cautions.warnings(made, 0.999) == []
    assert "sync.overlap_steps" in {item.key for item in suggestions}
    assert all(item.why for item in suggestions)
    kept.append(made.config)
  intervals = [config.sync.interval_steps for config in kept]
  assert (
    intervals == sorted(intervals, reverse=True) and len(set(intervals)) > 1
  )
  assert [config.codec.down for config in kept] == ["asym2", "asym2", "none"]


@pytest.mark.slow
@pytest.mark.parametrize(
  "gbps, keeps, interval",
  [(1, True, 24), (2, True, 12), (4, True, 6), (4, False, 24)],
)
@pytest.mark.ci_cases("4-True-6")
def test_a_smaller_interval_is_only_offered_with_its_price(
  gbps, keeps, interval
):
  near = {"syncer_gbps": 1200.0, "request_gbps": 300.0, "latency_s": 0.001}
  slices, assumed = chips.parse_islands("2*v6e:4x4"), Assumptions(gbps, **near)

  def make(**sync):
    made = planner.make_plan(large(sync=sync), slices, assumed, compiling=False)
    assert "sync.interval_steps" not in made.overrides
    return made

  first = make(keep_progress=keeps)
  flags = re.findall(r"--config.sync.(\w+)=(\d+)", terminal.text(first))
  assert bool(flags) == (interval < 24)
  if flags:
    second = make(**{key: int(value) for key, value in flags})
    assert second.suggested_outlook.forecast.real_interval_steps == interval
    # At half of that H, less than half of the link would be free.
    assert gbps / 4 < second.suggested_exchange.mean_gbps <= gbps / 2
    old, new = (x.suggested_outlook.costs.total_usd for x in (first, second))
    assert f"${new:,.0f} a day instead of ${old:,.0f}" in first.smaller_interval


@pytest.mark.slow
def test_one_bit_is_offered_only_where_it_lowers_a_high_interval():
  slices = chips.parse_islands("8*v6e:4x4")

  def make(gbps, **codec):
    assumed = Assumptions(wan_gbps=gbps, syncer_gbps=0)
    config = large(codec=codec, learners={"count": 8})
    return planner.make_plan(config, slices, assumed, compiling=False)

  slow, followed = make(0.2), make(0.2, up="sign1")
  assert "--config.codec.up=sign1" in terminal.text(slow)
  before, after = (
    x.suggested_outlook.forecast.real_interval_steps for x in (slow, followed)
  )
  assert f"{after:,.0f} instead of {before:,.0f}" in slow.one_bit
  assert "codec.up" not in slow.overrides | followed.overrides
  assert followed.one_bit == make(100).one_bit == ""


@pytest.mark.slow
def test_a_config_with_int4_keeps_it():
  """A run that began with it could not resume with another codec."""
  config = large(codec={"up": "int4", "down": "int4", "rounding": "stochastic"})
  slices = chips.parse_islands("2*v6e:4x4")
  made = planner.make_plan(config, slices, Assumptions(2), compiling=False)
  assert not [key for key in made.overrides if key.startswith("codec.")]


def plan_first_run(mfu, **groups):
  return planner.make_plan(
    override_sgd(tpu.get_config("first_run").to_dict(), groups),
    chips.parse_islands("2*v6e:2x2"),
    Assumptions(wan_gbps=2, mfu=mfu),
    compiling=False,
  )


@pytest.mark.parametrize("interval", [2, 12, 24, 96])
@pytest.mark.parametrize("assumed", [{"wan_gbps": 0.01}, {"latency_s": 9.0}])
def test_a_throttled_run_is_not_given_a_larger_interval(
  model, interval, assumed
):
  sync = {"interval_steps": interval, "overlap_steps": 1}
  made, _ = helpers.advise(placed(large(sync=sync), model, assumed))
  assert made.config.sync.interval_steps <= interval
  assert forecast.make_forecast(made).real_interval_steps > 192


def test_short_steps_share_rounds_and_their_requests():
  config = from_dict(quickstart.get_config().to_dict())
  islands = [plan.Island(TWO_KINDS[0], 8, 1, 0.1, 0, False)] * 4
  far = Assumptions(wan_gbps=1, latency_s=0.01, syncer_latency_s=0.01)
  grouped, single = (
    plan.Setting(x, plan.model_of(config), islands, far)
    for x in (config, config.with_keys("sync", **OVERWRITING))
  )
  assert (len(grouped.rounds), len(single.rounds)) == (4, 24)
  assert sum(x.up_bytes for x in grouped.rounds) == sum(
    x.up_bytes for x in single.rounds
  )
  cheap, dear = (
    costs.make_outlook(x, Prices()).costs for x in (grouped, single)
  )
  assert cheap.requests_usd < 0.6 * dear.requests_usd


def test_the_real_interval_is_suggested_if_steps_are_overwritten():
  # A round takes 18 steps of 10 ms.
  made = plan_first_run(mfu=0.0003, sync=OVERWRITING | {"interval_steps": 120})
  values = {item.key: item.value for item in made.suggestions}
  assert values["sync.interval_steps"] == 192
  assert values["sync.overlap_steps"] == 192 / 12
  assert made.suggested_outlook.forecast.real_interval_steps == 192


def test_a_token_budget_is_divided_by_the_real_interval(model):
  def has_few_merges(latency_s):
    config = large(stop={"tokens": 10**10})
    setting = placed(config, model, {"latency_s": latency_s})
    found = cautions.warnings(setting, 1)
    return any("merges; with so few" in line for line in found)

  assert has_few_merges(latency_s=5.0) and not has_few_merges(latency_s=0.001)


def test_a_smaller_interval_that_merges_less_is_not_even_offered():
  made = plan_first_run(mfu=0.0002, sync=OVERWRITING)
  assert made.suggested_outlook.forecast.prediction.merged_share > 0.9
  assert "sync.interval_steps" not in made.overrides
  assert not made.smaller_interval


def test_a_lengthened_interval_does_not_displace_the_suggestions():
  sync = OVERWRITING | {"num_fragments": 96, "interval_steps": 96}
  config = large(codec={"up": "f32"}, sync=sync)
  assumed = Assumptions(wan_gbps=2)
  made = planner.make_plan(config, TWO_KINDS, assumed, compiling=False)
  asked, suggested = (
    x.forecast.prediction for x in (made.outlook, made.suggested_outlook)
  )
  assert asked.rounds_per_step < suggested.rounds_per_step == 1
  assert asked.merged_share > suggested.merged_share + 0.05
  assert made.overrides["codec.up"] == "asym2"


@pytest.mark.slow
def test_a_plan_keeps_codecs_that_send_less():
  config = large(codec={"up": "sign1", "down": "asym2"})
  assumed = Assumptions(wan_gbps=2)
  made = planner.make_plan(config, TWO_KINDS, assumed, compiling=False)
  assert not {"codec.up", "codec.down"} & made.overrides.keys()


@pytest.mark.slow
def test_no_step_is_shorter_than_its_launch():
  made = plan_first_run(mfu=0.4)  # Its operations would take microseconds.
  assert [island["step_s"] for island in made.islands] == [0.01, 0.01]
  assert made.outlook.forecast.real_interval_steps == 800


def test_only_a_change_is_told_with_what_is_set_now(model):
  """Learner i takes entry i modulo the length: (64,) is (64, 64, 64, 64)."""
  _, suggestions = helpers.advise(placed(large(), model))
  told = {item.key: str(item) for item in suggestions}
  assert "devices = (64, 64, 64, 64): " in told["learners.devices"]
  assert "(16, 16, 16, 16) (now (1,)): " in told["learners.processes"]


def test_other_algorithms_keep_their_schedule():
  config = from_dict(quickstart.get_config("diloco").to_dict())
  setting = placed(config, slices=chips.parse_islands("3*v5e:2x2"))
  made, suggestions = helpers.advise(setting)
  keys = [item.key for item in suggestions]
  learners = ["learners.count", "learners.devices", "learners.processes"]
  learners.append("learners.batch_size")
  assert keys == [*learners, "sync.quorum_min"]
  assert made.config.sync == config.sync


@pytest.mark.slow
@pytest.mark.parametrize(
  "groups, assumed",
  [
    ({"codec": {"up": "topk", "down": "none", "topk_fraction": 0.1}}, {}),
    ({"codec": {"down_full_every": 4}}, {"wan_gbps": 300.0}),
    ({"codec": {"down_error_feedback": False}}, {"wan_gbps": 300.0}),
    ({"syncer": {"shards": 8}}, {"syncer_latency_s": 0.05}),
    ({"learners": {"global_batch": 512}}, {}),
    ({"sync": {"apply": "own", "anchor": "any", "num_fragments": 1}}, {}),
    ({"elastic": {"slices": 2}}, {}),
    ({}, {"wan_gbps": 0.002}),
    ({}, {"latency_s": 100.0}),
  ],
  ids=str,
)
@pytest.mark.parametrize("rule, ratio", [({}, 3), (OVERWRITING, 12)], ids=str)
def test_any_valid_config_gets_valid_advice(groups, assumed, rule, ratio):
  config = large(**groups).with_keys("sync", **rule)
  setting = placed(config, assumed=assumed)
  made, suggestions = helpers.advise(setting)
  found = {item.key: item for item in suggestions}
  total = sum(found["learners.batch_size"].value)
  if "global_batch" in groups.get("learners", {}):
    assert found["learners.global_batch"].value == total
  if "sync.overlap_steps" in found:
    sync, why = made.config.sync, found["sync.overlap_steps"].why
    assert made.exchange.slack_s > 0 or f"H / {ratio}" in why
    assert ratio * sync.overlap_steps <= sync.interval_steps


def test_a_small_model_has_fewer_fragments():
  values = tpu.get_config("dense_tiny").to_dict()
  config = override_sgd(values, {"sync": {"num_fragments": 1}})
  model = plan.model_of(config)
  few = {"w": model.params["embedding"]}
  model = model._replace(params=few)
  setting = placed(config, model, slices=chips.parse_islands("2*v5e:1x1"))
  made, _ = helpers.advise(setting)
  assert loading.lay_out(made.config, few).num_fragments >= 1


@pytest.mark.parametrize("shards, told", [(1, True), (8, False)])
def test_shards_of_the_syncer_count(shards, told):
  config = large(syncer={"shards": shards})
  setting = placed(config, assumed={"syncer_latency_s": 0.04})
  found = cautions.warnings(setting, 1.0)
  assert any("a syncer takes" in line for line in found) == told


def test_data_parallel_training_has_one_island():
  values = quickstart.get_config("data_parallel").to_dict()
  config = from_dict(values)
  slices = chips.parse_islands("v5e:2x2")
  made = planner.make_plan(config, slices, FAST, compiling=False)
  assert not any("finishes no step" in line for line in made.warnings)
  with pytest.raises(ConfigError, match="count = 2, but algorithm"):
    planner.make_plan(config, slices * 2, FAST, compiling=False)


@pytest.mark.slow
@pytest.mark.parametrize(
  "groups, assumed, words",
  [
    # It is of the asked batches.
    (
      {"learners": {"batch_size": (64,)}, "sync": {"overlap_steps": 23}},
      {"wan_gbps": 1.5},
      "of each link",
    ),
    ({}, {"syncer_latency_s": 0.5}, "a syncer takes"),
    ({}, {"latency_s": 5.0}, "which lengthens H"),
    (
      {"sync": {"wait": Wait.EXACT, "grace": False}},
      {"latency_s": 5.0},
      "all learners wait for it",
    ),
    (
      {"sync": {"quorum_min": 4}},
      {},
      "a quorum of 4 of 4 islands is available",
    ),
    ({"learners": {"batch_size": (64, 64000)}}, {}, "finishes no step"),
    ({"learners": {"batch_size": (64, 128)}}, {}, "steps take"),
    ({"learners": {"count": 3}}, {}, "learners.count = 3"),
    ({"stop": {"tokens": 10**8}}, {}, "merges; with so few"),
    ({"stop": {"rounds": 96}}, {}, "stop.rounds gives each fragment 4 merges"),
    ({"stop": {"rounds": 10**6}}, {"latency_s": 5.0}, "Use stop.tokens"),
    (
      {"learners": {"mesh": (-1, 1, 1)}, "model": {"preset": "dense_12b"}},
      {},
      "resident arrays alone",
    ),
  ],
)
def test_what_cannot_work_is_told(groups, assumed, words):
  found = cautions.warnings(placed(large(**groups), assumed=assumed), 0.9)
  assert any(words in line for line in found), found


@pytest.mark.parametrize(
  "count, words", [(2, "hardly matter"), (1, "gains nothing")]
)
def test_small_islands_among_large_ones(model, count, words):
  slices = chips.parse_islands("v5p:2x2x1,v6e:16x16")[:count]
  found = cautions.warnings(placed(large(), model, slices=slices), 1.0)
  assert any(words in line for line in found)


# --- The whole plan ---------------------------------------------------------


def test_a_plan_is_json_text_and_page(monkeypatch):
  monkeypatch.setattr(aot, "available", lambda: False)
  made = planner.make_plan(large(), TWO_KINDS, FAST, compiling=False)
  assert "islands" in json.loads(json.dumps(dataclasses.asdict(made)))
  text = terminal.text(made)
  for words in (
    "v6e:8x8",
    "analytic step times: without libtpu no step was compiled",
    "sync.overlap_steps",
    "tokens a day",
    "real H",
  ):
    assert words in text
  page = Page(pages.plan(made, terminal.text(made)))
  assert "v6e:8x8" in page.text and len(page.figures) == 3
  weights = sum(row["merge_weight"] for row in made.islands)
  assert weights == pytest.approx(1.0)


@pytest.mark.slow
@pytest.mark.parametrize("preset, told", [("dense_2b", 0), ("moe_a3.8b", 1)])
def test_a_model_that_cannot_be_exported_is_told(preset, told):
  config = large(model={"preset": preset})
  made = planner.make_plan(config, TWO_KINDS[:2], FAST, compiling=False)
  assert sum("cannot be exported" in line for line in made.warnings) == told


def test_more_islands_than_shards():
  slices = chips.parse_islands("17*v5p:4x4x4")
  config = large(data={"order": "shards"}).with_keys("data", shards=16)
  with pytest.raises(ConfigError, match="data.shards = 16"):
    planner.make_plan(config, slices, FAST, compiling=False)


@pytest.mark.parametrize(
  "kind, values, words",
  [
    (Assumptions, {"wan_gbps": math.nan}, "1e-9 < wan_gbps < inf must hold"),
    (Assumptions, {"wan_gbps": 1.0, "mfu": 40}, "share of published peak"),
    (Cluster, {"step_s": math.inf}, "step_s = inf"),
    (Cluster, {"chips": 0}, "chips = 0"),
    (Link, {"loss": 1.0}, "loss = 1.0, but 0 <= loss < 1"),
  ],
)
def test_an_absurd_assumption_is_told_with_its_bound(kind, values, words):
  with pytest.raises(ValueError, match=words):
    kind(**values)

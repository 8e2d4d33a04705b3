"""The plan counts what the warm-up of H adds to a run."""

import pytest

from ddiloco.planning import chips, costs, plan
from ddiloco.planning.assumptions import Assumptions, Prices
from experiments.quickstart import config as quickstart
from experiments.tpu import config as tpu
from tests.configs import override

INT4 = {"up": "int4", "down": "int4"}
SLICE = chips.parse_islands("v6e:8x8")[0]


def predict(base=None, *, count=3, latency_s=0.002, wan_gbps=10, **groups):
  values = (base or quickstart.get_config()).to_dict()
  defaults = {"sync": {"warmup_steps": 480}, "stop": {"tokens": 10**12}}
  config = override(values, defaults | groups)
  islands = [plan.Island(SLICE, 8, 1, 0.1, 0, False)] * count
  link = Assumptions(
    wan_gbps=wan_gbps, latency_s=latency_s, syncer_latency_s=latency_s
  )
  setting = plan.Setting(config, plan.model_of(config), islands, link)
  return costs.make_outlook(setting, Prices())


def test_a_run_near_the_store_has_the_whole_warm_up():
  made = predict()
  # Its merges take four bits.
  extra, paid = made.warmup, predict(codec=INT4).costs
  # A simulation has 37, because it begins with a few steps at H = 24.
  assert (extra.lowest_interval, round(extra.merges)) == (4, 38)
  intervals = extra.merges / (86_400 / 2.4)  # as a share of a day's
  assert extra.bytes == pytest.approx(intervals * paid.egress_bytes, rel=0.01)
  # Fragments share rounds, so the further merges need fewer requests.
  assert 0.1 < extra.requests / (intervals * (paid.writes + paid.reads)) < 1
  assert 0 < extra.usd < intervals * paid.total_usd
  steady = predict(sync={"warmup_steps": 0})
  assert (steady.forecast, steady.costs) == (made.forecast, made.costs)
  lines = costs.outlook_table({"asked": steady, "suggested": made})
  assert lines[-4].split() == ["warm-up:", "further", "merges", "-", "38"]
  assert "warm-up" not in "".join(costs.outlook_table({"asked": steady}))


def test_the_first_merges_are_planned_with_four_bits():
  link = {"wan_gbps": 0.0002, "sync": {"warmup_steps": 0}}
  made, wide = predict(**link), predict(codec=INT4, **link)
  first, real = made.four_bits, wide.forecast.real_interval_steps
  assert first.real_interval_steps == real > made.forecast.real_interval_steps
  assert first.days == pytest.approx(64 * real * 0.1 / 86_400)
  assert (first.usd, made.store) == (wide.costs.total_usd, wide.store)
  assert wide.four_bits is predict(codec={"warmup_merges": 0}).four_bits is None


def test_a_run_that_ends_with_four_bits_has_their_price():
  made, wide = predict(), predict(codec=INT4)
  assert made.costs.total_usd < wide.costs.total_usd
  prices = (costs.describe_price(x, made.four_bits.days) for x in (made, wide))
  assert len({x.partition(" for this run")[0] for x in prices}) == 1


def test_a_distant_or_short_run_adds_fewer():
  distant = predict(latency_s=0.03).warmup
  assert 4 < distant.lowest_interval < 24 and 0 < distant.merges < 30
  short = predict(stop={"tokens": 0, "rounds": 148}).warmup
  assert short.merges == pytest.approx(100 / 4 - 100 / 24)


@pytest.mark.parametrize(
  "options",
  [
    {"count": 1},
    {"latency_s": 0.5},
    {"wan_gbps": 0.0002},
    {"stop": {"tokens": 0, "rounds": 40}},
    {"base": tpu.get_config("dense_2b"), "wan_gbps": 1000},
  ],
  ids=["alone", "far", "thin link", "too short", "large"],
)
def test_some_runs_have_no_warm_up(options):
  made = predict(**options)
  assert made.forecast and made.warmup is None

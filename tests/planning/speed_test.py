"""A plan's speed follows the data type and the kernel, and names its basis."""

import dataclasses

import pytest

from ddiloco.config import from_dict
from ddiloco.planning import (
  chips,
  costs,
  emulation,
  pages,
  plan,
  planner,
  speed,
  terminal,
)
from ddiloco.planning.assumptions import Assumptions, Prices
from tests.planning import helpers

FLOAT32 = {"compute_dtype": "float32", "fused_attention": False}
PLAIN = {"compute_dtype": "bfloat16", "fused_attention": False}
FUSED = {"compute_dtype": "bfloat16", "fused_attention": True}
ON_ISLAND = {"wan_gbps": 0.7, "syncer_gbps": 0.0}


def make_config(model, **groups):
  """A model of 124 M parameters on two learners."""
  shape = {"width": 768, "layers": 12, "heads": 12, "kv_heads": 12}
  values = {
    "model": shape | {"head_width": 64, "hidden": 2048} | model,
    "data": {"tokenizer": "bpe", "vocab_size": 50304, "sequence_length": 1024},
    "learners": {"count": 2, "batch_size": (256,)},
    "eval": {"where": "cpu", "every_rounds": 100, "sequences": 512},
    "stop": {"tokens": 10**10},
  }
  return from_dict(values | groups)


@pytest.fixture(scope="module")
def boxes():
  """That model on two machines with eight H100s each."""
  config, slices = make_config(FUSED), chips.parse_islands("2*h100:8")
  assumed = Assumptions(**ON_ISLAND)
  return plan.balance(config, slices, plan.model_of(config), assumed, {})


def assuming(setting, **flags):
  return dataclasses.replace(setting, assumed=Assumptions(**flags))


@pytest.mark.parametrize(
  "island, model, mfu, advice",
  [
    ("h100:8", FUSED, 0.4, ""),
    ("h100:8", PLAIN, 0.2, "Set model.fused_attention=True"),
    ("h100:8", FLOAT32, 0.1, "Set model.compute_dtype=bfloat16"),
    ("v6e:2x2", FUSED, 0.4, ""),
    ("v6e:2x2", FLOAT32, 0.4, "Set model.compute_dtype=bfloat16"),
    ("t4:1", FLOAT32, 0.4, ""),  # bfloat16 is no faster there.
  ],
)
def test_the_assumed_mfu_and_its_advice(island, model, mfu, advice):
  config, hardware = make_config(model), chips.parse_slice(island)
  assert speed.assume_mfu(config, hardware, 0) == pytest.approx(mfu)
  warnings = " ".join(speed.warn_of_slow_steps(config, {0: hardware}))
  assert advice in warnings and bool(advice) == bool(warnings)


@pytest.mark.slow
def test_float32_is_slower_unless_the_mfu_is_given(boxes):
  config, slices = make_config(FLOAT32), [x.slice for x in boxes.islands]

  def step_s(mfu):
    assumed = Assumptions(wan_gbps=1, mfu=mfu)
    return plan.balance(config, slices, boxes.model, assumed, {}).step_s

  assert step_s(0) == pytest.approx(4 * boxes.step_s)
  assert step_s(0.4) == pytest.approx(boxes.step_s)


def test_an_emulation_has_the_plans_speeds():
  slices = chips.parse_islands("h100:1,v6e:1x1")
  config = emulation.emulate(make_config(FLOAT32), slices, is_simulated=False)
  assert config.learners.slowdown == (round(4 * 918 / 989, 3), 1)


@pytest.mark.slow
def test_a_syncer_on_an_island_shares_its_link_and_pays_egress(boxes):
  apart = assuming(boxes, wan_gbps=0.7)
  shared, beside = (costs.make_outlook(x, Prices()) for x in (boxes, apart))
  assert beside.forecast.real_interval_steps == pytest.approx(24)
  assert shared.forecast.real_interval_steps > 36
  assert shared.costs.egress_bytes > beside.costs.egress_bytes
  _, suggestions = helpers.advise(boxes)
  told = {x.key: x for x in suggestions}
  assert "syncer.shards" not in told  # They would share the link too.
  assert "the run lengthens it" in told["sync.interval_steps"].why


@pytest.mark.slow
def test_the_plan_for_two_machines():
  slices = chips.parse_islands("2*h100:8")
  assumed = Assumptions(wan_gbps=10, syncer_gbps=0)
  made = planner.make_plan(make_config(FUSED), slices, assumed, compiling=False)
  text = terminal.text(made)
  for shown in " ".join(text.split()), pages.plan(made, ""):
    assert "ASSUMED" in shown and "an MFU of 40% on h100:8" in shown
    assert "--mfu" in shown and "ddiloco selftest" in shown
  assert made.syncer_cores == 32  # 16 would lengthen H by just over 5%.
  assert made.overrides["eval.where"] == "islands"
  usd = made.budget.days * made.suggested_outlook.costs.total_usd
  assert float(made.price.split()[0].strip("$")) == pytest.approx(usd, rel=0.1)

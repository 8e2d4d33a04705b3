"""The experts on accelerators: their lowering, their check and the warning."""

import functools

import jax
import pytest

from ddiloco.checks.selftest import devices
from ddiloco.lm.data import Batch
from ddiloco.lm.program import build
from ddiloco.planning import cautions, chips, gpus
from tests.lm.tiny import tiny_config
from tests.planning.plan_test import placed

CONFIG = tiny_config(
  "unread",
  model={"layers": 1, "experts": 6, "capacity_factor": 0.0},
  data={"sequence_length": 12},
  learners={"devices": (2,), "mesh": (1, -1, 1, 2), "batch_size": (8,)},
)


@functools.cache
def lower_step(platform):
  trainer, array = build(CONFIG, 0)._trainer, jax.ShapeDtypeStruct
  batch = Batch(array((8, 13), "int32"), array((8,), "float32"))
  traced = trainer.step.trace(trainer.abstract, batch, array((2,), "float32"))
  return traced.lower(lowering_platforms=(platform,)).as_text()


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["tpu", "cuda"])
def test_jax_leaves_grouped_products_to_the_compiler(platform):
  assert "chlo.ragged_dot" in lower_step(platform)


@pytest.mark.parametrize("platform", ["tpu", "cuda"])
def test_the_router_is_not_rounded(platform):
  lines = lower_step(platform).splitlines()
  products = [x for x in lines if "dot_general" in x and "x12x6xf32" in x]
  assert len(products) >= 3  # the logits, their gradients and statistics
  assert all("[HIGHEST, HIGHEST]" in x for x in products)


def test_only_grouped_experts_on_gpus_get_a_warning():
  slices = chips.parse_islands("2*h100:8,v6e:2x2")
  (warning,) = gpus.warn_of_experts(CONFIG, slices)
  assert "h100:8" in warning and "all 3 experts" in warning
  assert warning in cautions.warnings(placed(CONFIG, slices=slices), 1.0)
  for keys in ({"capacity_factor": 1.25}, {"experts": 0}, {"experts": 2}):
    assert not list(
      gpus.warn_of_experts(CONFIG.with_keys("model", **keys), slices)
    )


@pytest.mark.parametrize("slowdown, status", [(1.5, "ok"), (24.0, "warn")])
def test_the_self_test_compares_the_times(monkeypatch, slowdown, status):
  times_s, real = iter([slowdown, 1.0]), devices._time
  monkeypatch.setattr(devices, "_time", lambda *x: (next(times_s), real(*x)[1]))
  found = devices.check_experts(CONFIG, 0)
  assert found.status == status and f"{slowdown} times" in found.text
  assert "3 experts with 32 rows each" in found.text


def test_the_self_test_finds_a_wrong_kernel(monkeypatch):
  monkeypatch.setattr(jax.lax, "ragged_dot", lambda x, w, _: x @ w[0])
  assert devices.check_experts(CONFIG, 0).status == "fail"

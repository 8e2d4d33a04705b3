"""The counted operations of a step, against XLA's count of its products."""

import jax
import numpy as np
import pytest

from ddiloco.lm import attention
from ddiloco.lm.flops import per_sequence
from ddiloco.lm.program import build
from tests.lm.tiny import tiny_config

ROWS, LENGTH = 4, 256
MODEL = {
  "width": 256,
  "layers": 3,
  "heads": 4,
  "kv_heads": 2,
  "head_width": 64,
  "hidden": 1024,
}
EXPERTS = {"experts": 8, "hidden": 512, "capacity_factor": 1.25}


def counts(model, data=None, **groups):
  """Ours, and XLA's of the same step before it is compiled."""
  config = tiny_config(
    "unread",
    learners={"count": 1, "batch_size": (ROWS,)},
    model={**MODEL, **model},
    data={"sequence_length": LENGTH, **(data or {})},
    **groups,
  )
  program = build(config, 0)
  flops = program.flops_per_sample()
  return ROWS * flops.all, program.lower().cost_analysis()["flops"]


@pytest.mark.slow
@pytest.mark.parametrize(
  "model, data",
  [
    ({}, {}),
    ({"remat": True, "compute_dtype": "bfloat16"}, {}),
    ({"remat": True, "remat_keeps": "products"}, {}),
    ({**EXPERTS, "remat": True, "remat_keeps": "products"}, {}),
    ({"remat": True, "post_norms": True}, {}),
    (EXPERTS, {}),
    ({**EXPERTS, "shared_hidden": 512, "remat": True}, {}),
    ({"image_size": 64}, {"source": "my:images", "path": ""}),
  ],
  ids=str,
)
def test_operations_are_those_of_the_lowered_step(model, data):
  ours, theirs = counts(model, data)
  # XLA also counts what is no product: norms, softmax, the optimizer.
  assert ours < theirs < 1.03 * ours


@pytest.mark.slow
def test_experts_without_a_capacity_count_as_exactly_filled_ones():
  # XLA's count is no reference here: on CPUs, grouped products are dense.
  grouped = counts(EXPERTS | {"capacity_factor": 0.0})[0]
  filled, theirs = counts(EXPERTS | {"capacity_factor": 1.0})
  assert grouped == filled < theirs < 1.03 * filled


@pytest.mark.slow
def test_scanned_layers_count_as_unrolled_ones():
  assert counts({"scan_layers": True})[0] == counts({})[0]


def useful(data=None, **model):
  config = tiny_config("unread", model=model, data=data or {})
  return per_sequence(config).model


def test_useful_operations_of_a_small_model():
  weights = 32 * (32 + 16 + 16 + 32 + 3 * 64 + 257)
  pairs = 16 * 17 // 2
  assert useful() == 6 * 16 * weights + 12 * pairs * 32


@pytest.mark.slow
@pytest.mark.parametrize("window, patches", [(5, 0), (99, 0), (3, 4)])
def test_attention_counts_the_pairs_that_the_mask_allows(window, patches):
  def count_pairs(window):
    value = np.eye(16 + patches, dtype=np.float32)[None, :, None]
    attend = jax.jit(attention.masked(window, 16 + patches, patches))
    return np.count_nonzero(attend(0 * value, 0 * value, value))

  keys = {}
  if patches:
    keys = {"image_size": 16, "data": {"source": "my:images", "path": ""}}
  saved = useful(**keys) - useful(local_window=window, **keys)
  assert saved == 12 * 32 * (count_pairs(0) - count_pairs(window))


def test_the_way_of_computing_does_not_change_what_is_useful():
  other = {"remat": True, "fused_attention": True, "compute_dtype": "bfloat16"}
  model = {"experts": 8, "local_window": 4}
  assert useful(**model, **other, capacity_factor=3.0) == useful(**model)


@pytest.mark.slow
@pytest.mark.parametrize("frozen", ["mlp/", "embedding|blocks/[01]/"])
def test_frozen_parameters_need_no_gradient(frozen):
  ours, theirs = counts({}, sync={"frozen": frozen})
  assert ours < theirs < 1.03 * ours

"""What a device's experts multiply, and what that may cost on GPUs.

This is what is known about the cost of `jax.lax.ragged_dot`:

- CPU: JAX multiplies every row by all of the device's experts.
- GPU: JAX 0.10.2 and 0.12.1 leave the product to XLA, which by default expands
  it in the same way. With 16 experts on a GPU and exchanges of 1.5 times the
  load, that is 24 times the experts' useful operations. The plan counts them.
  XLA has a cuDNN kernel for some cases, which
  `--xla_gpu_experimental_use_ragged_dot_fusion` in `XLA_FLAGS` controls.
- TPU: JAX leaves the product to libtpu, and ddiloco sets no tile sizes.

The expansion and the kernel are described in:

  https://github.com/openxla/xla/pull/46002
  https://github.com/openxla/xla/pull/40189
"""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ddiloco.config import Config, island_mesh, learner_value
from ddiloco.planning.chips import Slice

_SLACK = 1.5  # an exchange's size along the expert axis, as the model has it


class Share(NamedTuple):
  """One device's part of a layer's experts."""

  experts: int
  rows: int  # of all of them, for one microbatch and a balanced router
  hidden: int


def are_grouped(config: Config) -> bool:
  """Whether the config's model has experts that use `ragged_dot`."""
  model, is_built_in = config.model, config.program == Config().program
  return is_built_in and model.experts > 0 and not model.capacity_factor


def find_share(config: Config, learner: int) -> Share:
  """The share of each of a learner's devices."""
  model, learners = config.model, config.learners
  data, fsdp, tensor, *expert = island_mesh(config, learner)
  sequences = learner_value(learners.batch_size, learner)
  rows = sequences * config.data.sequence_length * model.experts_per_token
  parts = learner_value(learners.microbatches, learner)
  return Share(
    experts=model.experts // math.prod(expert),
    rows=rows // math.prod((parts, data, fsdp, *expert)),
    hidden=model.hidden // tensor,
  )


def count_masked_flops(config: Config, hardware: Slice) -> int:
  """The operations that a GPU spends on other experts' rows, for one sample."""
  if hardware.generation.is_tpu or not are_grouped(config):
    return 0
  placed = config.with_keys("learners", devices=(hardware.chips,))
  _, _, _, *expert = island_mesh(placed, 0)
  factor = find_share(placed, 0).experts * (_SLACK if expert > [1] else 1)
  model = config.model
  rows = config.data.sequence_length * model.experts_per_token * model.layers
  passes = 4 if model.remat else 3  # forward, two gradients, and forward again
  return round(
    (factor - 1) * passes * 3 * 2 * rows * model.width * model.hidden
  )


def warn(config: Config, slices: Sequence[Slice]) -> Iterator[str]:
  """Recommends a capacity factor for GPUs that hold several experts each."""
  if not are_grouped(config):
    return
  for gpus in dict.fromkeys(x for x in slices if not x.generation.is_tpu):
    placed = config.with_keys("learners", devices=(gpus.chips,))
    if (count := find_share(placed, 0).experts) > 1:
      yield (
        f"on {gpus}, XLA multiplies every token by all {count} experts of a "
        "GPU. The step time includes that, and it needs more memory too. "
        "model.capacity_factor=1.25 avoids both, but drops some tokens"
      )

"""The speed that a plan assumes of a step, unless the user has measured it.

MFU is always a share of the peak in bfloat16, as a run and the self-test report
it. So a measured MFU holds the cost of float32 and of plain attention already.

The assumption rests on single runs of a model with 124 M parameters on one H200
in bfloat16: 37.6% with fused attention, and 19.8% with plain attention. Nothing
has been measured in float32, or on a TPU.

JAX multiplies float32 in bfloat16 on a TPU, and in TF32 on a GPU, at half the
peak. A T4 has neither, so it counts with its peak in float32.
"""

from collections.abc import Iterator, Mapping

from ddiloco.config import Config, derived
from ddiloco.planning.chips import Slice

USUAL_MFU = 0.4
_PLAIN_SHARE = 0.5  # of the speed with fused attention, on a GPU
HOW_TO_MEASURE = (
  "Measure it with ddiloco selftest --output=FILE on an island, and plan with "
  "--selftest=FILE. Or give --mfu the figure that a short run prints"
)


def _is_built_in(config: Config) -> bool:
  return config.program == Config().program


def find_peak_share(config: Config, hardware: Slice) -> float:
  """The share of the chips' peak that the model's data type can reach.

  A program of the user's is taken to compute in bfloat16.
  """
  if _is_built_in(config) and config.model.compute_dtype == "float32":
    return hardware.generation.float32_share
  return 1.0


def assume_mfu(config: Config, hardware: Slice, learner: int) -> float:
  """The MFU that is assumed for a learner on this hardware."""
  mfu = USUAL_MFU * find_peak_share(config, hardware)
  is_fused = derived.for_learner(config, learner).model.fused_attention
  # Without units for bfloat16, the products outweigh attention's traffic.
  has_fast_products = hardware.generation.float32_share < 1
  if _is_built_in(config) and has_fast_products and not is_fused:
    mfu *= _PLAIN_SHARE
  return mfu


def warn_of_slow_steps(
  config: Config, slices: Mapping[int, Slice]
) -> Iterator[str]:
  """Recommends bfloat16 and fused attention for these learners' slices."""
  if not _is_built_in(config):
    return
  slowed = [
    hardware
    for learner, hardware in slices.items()
    if assume_mfu(config, hardware, learner) < USUAL_MFU
  ]
  gpus = ", ".join(dict.fromkeys(map(str, slowed)))
  remedy = "Set model.compute_dtype=bfloat16 and model.fused_attention=True"
  if config.model.compute_dtype == "bfloat16":
    if gpus:
      yield (
        f"on {gpus}, plain attention can halve the speed. Set "
        "model.fused_attention=True, and leave learners.attention unset"
      )
  elif gpus:
    yield (
      f"on {gpus}, float32 multiplies at half the peak of bfloat16, and its "
      f"plain attention can halve the speed again. {remedy}"
    )
  elif any(hardware.generation.is_tpu for hardware in slices.values()):
    yield (
      "a TPU multiplies float32 as fast as bfloat16, but float32 doubles the "
      "activations and has no fused attention, which the assumed speed leaves "
      f"out. {remedy}"
    )

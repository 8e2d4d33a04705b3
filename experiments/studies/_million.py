"""What the headline of 1 M parameters shares with the study that tunes it."""

from ..study import WITH_RECIPE, Study
from ._recipe import EACH_ITS_OWN, EVALUATION, TINY_STUDY
from ._scaled import Keys

LENGTH = 64
TOKENS_PER_PARAMETER = 20
WIDTH, TUNING_WIDTH = 192, 96
_PARAMETERS = {WIDTH: 1_015_000, TUNING_WIDTH: 266_000}  # rounded up

BASE: Study = TINY_STUDY._replace(
  defaults={
    **WITH_RECIPE,
    **EVALUATION,
    **EACH_ITS_OWN,
    "data.sequence_length": LENGTH,
    "eval.sequences": 4096,
  },
)


def count_tokens(width: int) -> int:
  """The token budget of the model of this width."""
  return TOKENS_PER_PARAMETER * _PARAMETERS[width]


def make_model(width: int) -> Keys:
  """The keys of a model with two layers."""
  return {
    "model.width": width,
    "model.layers": 2,
    "model.heads": 3,
    "model.kv_heads": 3,
    "model.head_width": width // 3,
    "model.hidden": 3 * width,
  }


def make_linear_decay(tokens: int) -> Keys:
  """The keys of a rate that falls to 1% during the last 70% of a run."""
  return {
    "inner.schedule": "wsd",
    "inner.warmup": tokens // 50,
    "inner.cooldown": tokens * 7 // 10,
    "inner.final_fraction": 0.01,
  }

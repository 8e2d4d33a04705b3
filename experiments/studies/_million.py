"""The models, schedule and runs of the headline of 1 M parameters."""

from .._runner.inputs import Scaled
from ..study import Study
from ._clusters import failing_throughout, restarting_throughout
from ._scaled import CHIPS, FREE_SYNC, Keys, divide
from ._tiny import EVALUATION, OWN_BETAS, TINY_STUDY

LENGTH = 64
TOKENS_PER_PARAMETER = 20
WIDTH, TUNING_WIDTH = 192, 96
_PARAMETERS = {WIDTH: 1_015_000, TUNING_WIDTH: 266_000}  # rounded up
_BATCH, _STEP_S = 64, 1.0  # sequences of all learners together, and their time
_RATE, _BASELINE_RATE = 0.002, 0.004
_EVALUATIONS = 8  # in a loss curve

BASE: Study = TINY_STUDY._replace(
  defaults={
    **EVALUATION,
    **OWN_BETAS,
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
    "inner.warmup": Scaled(tokens // 50),
    "inner.cooldown": Scaled(tokens * 7 // 10),
    "inner.final_fraction": 0.01,
  }


def make_curve(rounds: int) -> Keys:
  """The keys that evaluate a run of so many rounds on its way."""
  return {"eval.every_rounds": Scaled(rounds // _EVALUATIONS + 1)}


def make_run(count: int, *, fails: bool, share: float = 1) -> Keys:
  """The keys of a headline's run on a share of its tokens."""
  tokens = round(share * count_tokens(WIDTH))
  steps = tokens // (_BATCH * LENGTH)
  keys = divide(_BATCH, count) | make_linear_decay(tokens)
  keys |= {
    "more_tokens": share - 1,
    "inner.learning_rate": _BASELINE_RATE if count == 1 else _RATE,
    **make_curve(steps),
  }
  if count == 1:
    keys |= FREE_SYNC
  if fails:
    keys |= failing_throughout(steps * _STEP_S, _STEP_S, count, CHIPS)
  return keys


def make_restarting_run(count: int) -> Keys:
  """The keys of a headline's run that restarts after each failure."""
  work_s = _STEP_S * count_tokens(WIDTH) / (_BATCH * LENGTH)
  restarts = restarting_throughout(work_s, count, CHIPS)
  return make_run(count, fails=False) | restarts

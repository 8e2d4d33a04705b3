"""The one run from which every ablation departs, and its tuned settings."""

from ..study import Study
from . import _million
from ._paper import PAPER
from ._scaled import BATCH, FREE_SYNC, Keys, divide

PARAMETERS = 266_000  # rounded up
TOKENS = 13 * PARAMETERS
INNER_RATE, OUTER_RATE = "inner.learning_rate", "outer.learning_rate"

BASE: Study = _million.BASE._replace(
  defaults={
    **_million.BASE.defaults,
    **_million.make_model(_million.TUNING_WIDTH),
    **_million.make_linear_decay(TOKENS),
  },
  tokens=(TOKENS,),
)

# The rates come from `ablations_tuning`.
DATA_PARALLEL: Keys = divide(BATCH, 1) | FREE_SYNC | {INNER_RATE: 0.008}
DEFAULTS: Keys = divide(BATCH, 8) | {INNER_RATE: 0.004}
PAPERS_METHOD: Keys = {
  **divide(BATCH, 8),
  **PAPER,
  INNER_RATE: 0.002,
  OUTER_RATE: 0.6,
  "outer.momentum": 0.7,
}
AVERAGE: Keys = PAPERS_METHOD | {"merge.rule": "average", OUTER_RATE: 1.2}
# Adam trains the other tensors, with the betas that the recipe gives AdamW.
MUON: Keys = {"inner.name": "muon", "inner.b1": 0.781, "inner.b2": 0.995}

"""Does a linear decay of the inner learning rate beat the cosine?

This is the quickstart as it is shipped: three learners train 0.26 M parameters
on 1.2 M tokens. The cosine falls to a tenth of its peak. The linear decay falls
to 1% during the last 70% of the run. Each has its own best peak.
"""

from ..quickstart.config import TOKENS
from ..study import WITH_RECIPE, loss_over
from ._million import make_linear_decay
from ._recipe import EVALUATION, TINY_STUDY

_RATE = "inner.learning_rate"
_SCHEDULES = {
  "cosine": {"inner.schedule": "cosine"},
  "linear": make_linear_decay(TOKENS),
}

STUDY = TINY_STUDY._replace(
  grid={"schedule": _SCHEDULES, _RATE: (0.0015, 0.003, 0.006, 0.012, 0.024)},
  defaults={**WITH_RECIPE, **EVALUATION},
  keys={"inner.warmup": 50_000, "eval.sequences": 4096},
  tokens=(TOKENS,),
  tuned=_RATE,
  seeds=4,
  first_seed=40,
  baseline={"schedule": "cosine"},
  claims=[loss_over("schedule", "linear", "cosine", below=0)],
)

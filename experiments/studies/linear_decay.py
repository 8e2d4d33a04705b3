"""Does a linear decay of the inner learning rate beat the cosine?

This is the quickstart as it is shipped: three learners train 0.26 M parameters
on 1.2 M tokens. The cosine falls to a tenth of its peak. The linear decays fall
to 1%: one during the last 70% of the run, and the other from the end of the
warm-up. Each schedule has its own best peak.

Neither decay is shown to help: both gain less than 0.2%, with intervals that
include zero. So the shipped configs keep the cosine. The study was planned with
four seeds, and four more were then run for the cosine and the second decay.
Longer runs were not compared.
"""

from ..quickstart.config import TOKENS
from ..study import loss_over
from ._million import make_linear_decay
from ._published import PUBLISHED_RECIPE
from ._recipe import EVALUATION, TINY_STUDY, Axis

_RATE = "inner.learning_rate"
_WARMUP = 50_000
_SCHEDULES: Axis = {
  "cosine": {"inner.schedule": "cosine"},
  "linear": make_linear_decay(TOKENS),
  "linear throughout": make_linear_decay(TOKENS)
  | {"inner.cooldown": TOKENS - _WARMUP},
}

STUDY = TINY_STUDY._replace(
  grid={"schedule": _SCHEDULES, _RATE: (0.0015, 0.003, 0.006, 0.012, 0.024)},
  defaults={**PUBLISHED_RECIPE, **EVALUATION},
  keys={"inner.warmup": _WARMUP, "eval.sequences": 4096},
  tokens=(TOKENS,),
  tuned=_RATE,
  seeds=8,
  first_seed=40,
  baseline={"schedule": "cosine"},
  claims=[
    loss_over("schedule", name, "cosine", below=0)
    for name in ("linear", "linear throughout")
  ],
)

"""Does a linear decay of the inner learning rate beat the cosine?

This is the quickstart as it is shipped: three learners train 0.26 M parameters
on 1.2 M tokens. The cosine falls to a tenth of its peak. The linear decays fall
to 1%: one during the last 70% of the run, and the other from the end of the
warm-up. Each schedule has its own best peak.

The decay from the warm-up gains about a quarter of a percent, so the recipe
chooses it, as `inner.schedule=linear`. Four seeds left both claims undecided,
and four more were then run for it and for the cosine. On those first four, the
two linear decays are level.
"""

from ..quickstart.config import TOKENS
from ..study import WITH_RECIPE, loss_over
from ._million import make_linear_decay
from ._recipe import EVALUATION, TINY_STUDY

_RATE = "inner.learning_rate"
_WARMUP = 50_000
_SCHEDULES = {
  "cosine": {"inner.schedule": "cosine"},
  "linear": make_linear_decay(TOKENS),
  "linear throughout": make_linear_decay(TOKENS)
  | {"inner.cooldown": TOKENS - _WARMUP},
}

STUDY = TINY_STUDY._replace(
  grid={"schedule": _SCHEDULES, _RATE: (0.0015, 0.003, 0.006, 0.012, 0.024)},
  defaults={**WITH_RECIPE, **EVALUATION},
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

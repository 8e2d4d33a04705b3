"""Which outer step suits the paper's method in a long run?

The paper gives no outer learning rate or momentum. Eight learners try pairs of
them here, with the model and budget of the [headline](headline.md), on the seed
that is kept for tuning. They have twice its batch, which saves CPU time.

A rate of 0.6 with a momentum of 0.7 is the best pair. Its neighbours end 0.5%
and 0.7% higher.
"""

from ._paper import PAPER
from ._scaled import BASE, BATCH, TUNING_SEED, divide

_PAIRS = (1.0, 0.3), (0.7, 0.5), (0.6, 0.7), (0.4, 0.85), (0.3, 0.9)
_STEPS = {
  f"rate {rate}, momentum {momentum}": PAPER
  | {"outer.learning_rate": rate, "outer.momentum": momentum}
  for rate, momentum in _PAIRS
}

STUDY = BASE._replace(
  grid={"outer step": _STEPS},
  keys=divide(2 * BATCH, 8),
  tuned="outer step",
  seeds=1,
  first_seed=TUNING_SEED,
)

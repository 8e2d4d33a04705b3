"""Which batch and inner learning rate suit the headline of 1 M parameters?

The headline's model at half the width, with 0.27 M parameters, trains on 20
tokens for each. Both sides have the linear decay and the same grid. The batch
is that of all learners together, in sequences of 64 tokens. This seed serves
only for tuning.

On both sides, the best losses of the two batches are within 0.1% of each other,
so both take the larger. With it, the best rate is 0.004 for the learners and
0.008 for data-parallel training, and the learners end 0.7% behind.

[The headline](headline_1m.md) has twice the width and four times the tokens. So
it halves both rates and doubles the batch. That transfer was not tested.
"""

from . import _million
from ._scaled import TUNING_SEED, divide

_RATE = "inner.learning_rate"
_TOKENS = _million.count_tokens(_million.TUNING_WIDTH)
_RUNS = {
  f"{side}, batch {batch}": divide(batch, count)
  for batch in (32, 16)
  for side, count in (("8 learners", 8), ("data-parallel", 1))
}

STUDY = _million.BASE._replace(
  grid={"run": _RUNS, _RATE: (0.002, 0.004, 0.008, 0.016, 0.032)},
  keys=_million.make_model(_million.TUNING_WIDTH)
  | _million.make_linear_decay(_TOKENS),
  tokens=(_TOKENS,),
  tuned=_RATE,
  seeds=1,
  first_seed=TUNING_SEED,
)

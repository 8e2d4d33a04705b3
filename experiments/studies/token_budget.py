"""Does the gap to data-parallel training shrink in longer runs?

A model of 0.1 M parameters trains on 2.5, 10 and 40 tokens per parameter. All
runs use the inner learning rate that is best for four learners at 10 tokens per
parameter ([small_rate](small_rate.md)).

From 10 to 40 tokens per parameter, the gap falls from 6.0% to 3.0% with four
learners, and from 14.6% to 8.7% with 16. From 2.5 to 10, it hardly changes. In
the paper's benchmarks, the gap is gone at 130 and 650 tokens per parameter. We
have not tried runs of that length.
"""

from ..study import Study, loss_over
from . import BEST_RATE, KINDS, TINY, split

_BUDGETS = (250_000, 1_000_000, 4_000_000)
_ALONE = "data-parallel"

STUDY = Study(
  paper="Table 12",
  grid={
    "kind": {_ALONE: KINDS[_ALONE], "four": split(4), "sixteen": split(16)}
  },
  keys=TINY | BEST_RATE,
  baseline={"kind": _ALONE},
  claims=[
    loss_over("kind", kind, _ALONE, {"tokens": str(budget)}, below=bound)
    for kind in ("four", "sixteen")
    for budget, bound in zip(_BUDGETS, (8, 4, 2), strict=True)
  ],
  tokens=_BUDGETS,
)

"""Does the distance to data-parallel training shrink in longer runs?

A model of 0.1 M parameters, for 2.5 to 40 tokens a parameter. The gap is 3.3,
4.7 and 1.4%, the last within noise of 0. Longer runs were not tried. All
have an inner rate of 4e-3: with the best ones 4.7% become 6.1% (small_rate).
"""

from experiments.studies import KINDS, TINY
from experiments.study import Study, loss_over

_BUDGETS = (250_000, 1_000_000, 4_000_000)

STUDY = Study(
  paper="Table 12",
  grid={"kind": KINDS},
  keys=TINY,
  baseline={"kind": "data-parallel"},
  claims=[
    loss_over(
      "kind",
      "decoupled",
      "data-parallel",
      {"tokens": str(budget)},
      below=bound,
    )
    for budget, bound in zip(_BUDGETS, (8, 4, 2), strict=True)
  ],
  tokens=_BUDGETS,
)

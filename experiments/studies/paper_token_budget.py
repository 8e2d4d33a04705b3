"""Does the gap to data-parallel training shrink in longer runs?

A model of 0.1 M parameters trains on 2.5, 10 and 40 tokens per parameter, alone
or as four learners with the paper's method. Each bound is half of the one
before. The paper's runs have 13 to 650 tokens per parameter, and its gap is
gone from 130 on.

The gap shrinks from 6.4% to 2.4%, but is still there at 40 tokens per
parameter.

These runs are short. [table_12](table_12.md) has the paper's tokens for each
parameter.
"""

from ..study import loss_over
from ._paper import ALONE, BASE, make_learners

_ALONE, _FOUR = "data-parallel", "4 learners"
_BOUNDS = {250_000: 8, 1_000_000: 4, 4_000_000: 2}

STUDY = BASE._replace(
  paper="Table 12",
  grid={"method": {_ALONE: ALONE, _FOUR: make_learners(4)}},
  tokens=tuple(_BOUNDS),
  baseline={"method": _ALONE},
  claims=[
    loss_over("method", _FOUR, _ALONE, {"tokens": str(budget)}, below=bound)
    for budget, bound in _BOUNDS.items()
  ],
)
QUICK = STUDY._replace(tokens=(100_000, 250_000))

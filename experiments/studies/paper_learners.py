"""What does it cost to split one batch, with the paper's method?

All runs have the same global batch and tokens, and the learners use the paper's
method. The runs with failures lose slices at the rate of a cluster of 1.2 M
chips. The paper finds that quality hardly changes from 2 to 8 learners, and
that more learners lose less time to failures.

At this size, quality is not level: each doubling of the learners raises the
loss by 3% to 4%. [learners](learners.md) measures the same with the recipe.
"""

from ..study import Study, loss_over
from ._paper import (
  ALONE,
  BASE,
  QUICK_TOKENS,
  TOKENS,
  make_failing,
  make_learners,
)

_ALONE = "data-parallel"


def _build(tokens: int) -> Study:
  runs = {_ALONE: ALONE}
  runs |= {str(count): make_learners(count) for count in (2, 4, 8, 16)}
  runs |= {
    f"{count} with failures": make_failing(tokens, count, 1_200_000)
    for count in (2, 8)
  }
  sooner = loss_over("learners", "8 with failures", "2 with failures", below=0)
  return BASE._replace(
    paper="Table 11",
    grid={"learners": runs},
    tokens=(tokens,),
    baseline={"learners": _ALONE},
    claims=[
      loss_over("learners", 4, 2, below=1),
      loss_over("learners", 8, 2, below=1),
      loss_over("learners", 16, 8, above=0),
      sooner.about("virtual_s", "time"),
    ],
  )


STUDY, QUICK = _build(TOKENS), _build(QUICK_TOKENS)

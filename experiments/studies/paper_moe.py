"""Does a mixture of experts suffer when each learner balances its own load?

The model has eight experts, of which each token uses two, and one shared
expert. Eight learners use the paper's method. In the last run, they lose slices
at the failure rate of a cluster of 1.2 M chips.

The learners end 6.6% behind data-parallel training, which is no more than [with
a dense model](paper_failures.md). The failures do not raise their loss.

These runs are short. [table_3](table_3.md) has the paper's tokens for each
parameter.
"""

from ..study import Study, loss_over
from ._paper import ALONE, BASE, QUICK_TOKENS, TOKENS, make_failing

_ALONE, _SOUND, _FAILING = "data-parallel", "8 learners", "8 with failures"


def _build(tokens: int) -> Study:
  runs = {
    _ALONE: ALONE,
    _SOUND: make_failing(tokens, 8, 0),
    _FAILING: make_failing(tokens, 8, 1_200_000),
  }
  return BASE._replace(
    paper="Table 3, Figure 7b",
    grid={"run": runs},
    keys={"model.preset": "moe_tiny", "inner.learning_rate": 8e-3},
    tokens=(tokens,),
    baseline={"run": _ALONE},
    claims=[
      loss_over("run", _SOUND, _ALONE, below=1),
      loss_over("run", _FAILING, _SOUND, below=1),
    ],
  )


STUDY, QUICK = _build(TOKENS), _build(QUICK_TOKENS)

"""Which inner learning rate suits the smallest model at 1 M tokens?

Both methods do best between 1.6e-2 and 3.2e-2. With each at its best rate, four
learners end 6.1% behind data-parallel training. A rate that is much too low
understates the gap: at 2e-3, it is 3.4% (one seed).

The studies [token_budget](token_budget.md), [scale](scale.md),
[finetune](finetune.md) and [open_questions](open_questions.md) use 1.6e-2 for
this model. Most other studies without the recipe use 4e-3, at which the
learners' loss is 5% higher than at their best rate (one seed).
"""

from ..study import Study, loss_over
from . import KINDS, TINY

_RATES = 2e-3, 4e-3, 8e-3, 1.6e-2, 3.2e-2, 6.4e-2

STUDY = Study(
  paper="Section 4",
  grid={"kind": KINDS, "inner.learning_rate": _RATES},
  tuned="inner.learning_rate",
  keys=TINY,
  baseline={"kind": "data-parallel"},
  claims=[loss_over("kind", "decoupled", "data-parallel", below=5)],
)

"""Which inner learning rate suits the smallest model at 1 M tokens?

Both methods are best between 1.6e-2 and 3.2e-2, and are 5 to 6% worse at the
4e-3 of the config `parity`. That low rate favours the learners: their gap is
4.7% there, and 6.1% with each method at its best.

Among the studies without the recipe, those that measure this gap on this model
use 1.6e-2, except [gap](gap.md) and [moe](moe.md). Most others use 4e-3.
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

"""Which inner rate is best for the smallest model, in a million tokens?

Both kinds are best between 1.6e-2 and 3.2e-2, and 5 to 6% worse at parity's
4e-3. That low rate flatters the learners: their gap is 4.7% there, and 6.1%
with each kind at its best. Studies of this model that measure this gap have
1.6e-2, but for gap and moe; most others have 4e-3 for all their runs.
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

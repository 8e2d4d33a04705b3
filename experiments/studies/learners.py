"""What does it cost to split one batch among more learners?

All at equal tokens. Where they share a batch nobody is faster: what falls is
what one failure takes away, what rises is traffic. With batches of their own,
16 are 14 times as fast as one (see time), but make 127 steps instead of 1,954,
which is far too few.

Unlike in the paper, the loss rises with every doubling. Longer runs lessen
this, with 4 as with 16 (token_budget). The inner rate is the best for 4 and 16,
and within 0.2% of the best for data-parallel training (small_rate, muon).
"""

from ..study import Study, loss_over
from . import BEST_RATE, TINY, split

_COUNTS = (1, 2, 4, 8, 16)
_OWN = {"learners.batch_size": (8,)}
_ALONE = "data-parallel"

STUDY = Study(
  paper="Table 11",
  grid={
    "learners": {_ALONE: {"variant": "data_parallel"}}
    | {str(count): split(count) for count in _COUNTS}
    | {f"{n}, own batches": split(n) | _OWN for n in _COUNTS}
  },
  keys=TINY | BEST_RATE,
  baseline={"learners": _ALONE},
  claims=[
    loss_over("learners", count, _ALONE, below=bound)
    for count, bound in ((2, 3), (4, 5), (8, 8))
  ],
)

"""What does it cost to split one batch among more learners?

All at equal tokens. Where they share a batch nobody is faster: what falls is
what one failure takes away, what rises is traffic. With batches of their own,
16 are 14 times as fast as one (see time), but make 127 steps instead of 1,954,
which is far too few.

Unlike in the paper, the loss rises with every doubling. That longer runs lessen
this was shown for four alone (token_budget). The inner rate is parity's, and
was not tuned for this model.
"""

from experiments.studies import DECOUPLED, TINY
from experiments.study import Study, loss_over

_COUNTS = (1, 2, 4, 8, 16)
_OWN = DECOUPLED | {"learners.batch_size": (8,)}
_ALONE = "data-parallel"

STUDY = Study(
  paper="Table 11",
  grid={
    "learners": {_ALONE: {"variant": "data_parallel"}}
    | {str(count): DECOUPLED | {"learners.count": count} for count in _COUNTS}
    | {f"{n}, own batches": _OWN | {"learners.count": n} for n in _COUNTS}
  },
  keys=TINY,
  baseline={"learners": _ALONE},
  claims=[
    loss_over("learners", count, _ALONE, below=bound)
    for count, bound in ((2, 3), (4, 5), (8, 8))
  ],
)

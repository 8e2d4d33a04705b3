"""What does it cost to split one batch among more learners?

All runs have equal tokens. Learners that share one batch are no faster than one
learner: a failure costs less, and traffic rises. With a full batch each, 16
learners are 14 times as fast as one (see the time column). But they take 127
steps instead of 1,954, which is far too few.

Unlike in the paper, the loss rises with every doubling. Longer runs reduce
this, for 4 learners and for 16 ([token_budget](token_budget.md)). The inner
learning rate is the best one for 4 and 16 learners, and within 0.2% of the best
loss for data-parallel training ([small_rate](small_rate.md), [muon](muon.md)).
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

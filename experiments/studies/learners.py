"""What does it cost to split one batch among more learners?

All runs have equal tokens and the same inner learning rate, which is the best
one for data-parallel training. That baseline also has its best betas. The
learners use the [recipe](../../docs/how-to/settings.md#the-recipe) and int4 in
both directions. "Best single learner" is the best setting that was found for
one replica, with the spectral step and any sync interval.
"""

from ..study import loss_over
from ._recipe import DATA_PARALLEL, NO_RECIPE, TINY_STUDY

_ALONE, _SINGLE = "data-parallel", "best single learner"
_SINGLE_KEYS = {
  "learners.count": 1,
  "sync.interval_steps": 12,
  "sync.num_fragments": 12,
  "sync.overlap_steps": 1,
  "sync.keep_progress": True,
  "outer.momentum": 0.53,
}
_RUNS = {
  _ALONE: DATA_PARALLEL,
  _SINGLE: _SINGLE_KEYS,
  **{str(count): {"learners.count": count} for count in (2, 4, 8, 16)},
  "8, no recipe": {"learners.count": 8} | NO_RECIPE,
  "16, own batches": {"learners.count": 16, "learners.batch_size": (8,)},
}
_TARGETS = (4, 2), (8, 5), (16, 8)

STUDY = TINY_STUDY._replace(
  paper="Table 11",
  grid={"learners": _RUNS},
  baseline={"learners": _ALONE},
  claims=[
    loss_over("learners", count, other, below=bound)
    for other in (_ALONE, _SINGLE)
    for count, bound in _TARGETS
  ],
)

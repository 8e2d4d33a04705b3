"""Do four decoupled learners match data-parallel training?

The model has 0.8 M parameters. All runs have the same token budget and global
batch, and the inner learning rate that is best for data-parallel training.
"""

from ..study import WITH_RECIPE, Claim, Study, loss_over
from ._recipe import DATA_PARALLEL, SINGLE_LEARNER, Axis

_ALONE, _SINGLE, _FOUR = "data-parallel", "single learner", "four learners"
_METHODS: Axis = {
  _ALONE: DATA_PARALLEL | {"inner.b1": 0.8, "inner.b2": 0.99},
  _SINGLE: {"variant": "int4_both"} | SINGLE_LEARNER,
  _FOUR: {"variant": "int4_both"},
}

STUDY = Study(
  paper="Table 14, Figure 7a",
  grid={"method": _METHODS},
  defaults={**WITH_RECIPE, "inner.learning_rate": 2e-3},
  baseline={"method": _ALONE},
  claims=[
    loss_over("method", _FOUR, _ALONE, below=0),
    loss_over("method", _FOUR, _SINGLE, below=0),
    Claim(
      "share of tokens merged", {"method": _FOUR}, what="merged", above=0.9
    ),
  ],
  tokens=(6_000_000,),
  first_seed=3,
)

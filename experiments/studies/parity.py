"""Do four decoupled learners match data-parallel training?

The model has 0.8 M parameters. All runs have the same global batch and 6 M
tokens, and the final merge gives the learners 0.15% more. The learners use the
[recipe](../../docs/how-to/settings.md#the-recipe) and int4 in both directions.
The baseline is AdamW with its best learning rate and betas from
[tuning](tuning.md), where 2e-3 and 3e-3 were equally good. All runs use 2e-3.

Four learners end below data-parallel AdamW on every seed. The gain comes from a
better optimizer, not from having several learners. One learner with the recipe
has the lowest loss on every seed, although its lead over four learners is
within the noise. Its other settings are the best ones from
[learners](learners.md), and were not tuned again at this size.

The search for the recipe included one run at this size, with four learners and
another seed.
"""

from ..study import Claim, Study, loss_over
from ._published import PUBLISHED_RECIPE
from ._recipe import DATA_PARALLEL, EACH_ITS_OWN, SINGLE_LEARNER, Axis

_ALONE, _SINGLE, _FOUR = "data-parallel", "single learner", "four learners"
_METHODS: Axis = {
  _ALONE: DATA_PARALLEL | {"inner.b1": 0.8, "inner.b2": 0.99},
  _SINGLE: {"variant": "int4_both"} | SINGLE_LEARNER,
  _FOUR: {"variant": "int4_both"},
}

STUDY = Study(
  paper="Table 14, Figure 7a",
  grid={"method": _METHODS},
  defaults={**PUBLISHED_RECIPE, **EACH_ITS_OWN, "inner.learning_rate": 2e-3},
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

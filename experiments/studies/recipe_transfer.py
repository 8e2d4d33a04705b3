"""Does the recipe work in a setting that was not used to choose it?

The model has 0.26 M parameters, there are six learners, and the text is the
source code of Python 3.11's standard library. The recipe was chosen with other
model sizes, other numbers of learners and English speeches.

The [recipe](../../docs/how-to/settings.md#the-recipe) removes three quarters of
the gap to data-parallel training. Its best inner learning rate is half of the
baseline's. With the baseline's rate, its loss is only 0.1% higher on the first
seed. One learner with the spectral step beats data-parallel AdamW here too, so
the gap to it is 2 percentage points wider.

Each method takes its best inner learning rate on the first seed. The baseline
uses the Adam betas that are best with 0.1 M parameters. A second baseline,
"other betas", uses those that are best with 0.8 M parameters, and reaches the
same loss. No further betas were tried. The single learner uses its best
settings from the study [learners](learners.md).
"""

from ..study import Claim, loss_over
from . import _recipe
from ._published import PUBLISHED_RECIPE

_ALONE, _BETAS = "data-parallel", "data-parallel, other betas"
_SIX, _WHOLE_BATCH = {"learners.count": 6}, {"learners.batch_size": (30,)}
_BASELINE = _recipe.DATA_PARALLEL | _WHOLE_BATCH
_SINGLE = _recipe.SINGLE_LEARNER | _WHOLE_BATCH
_METHODS: _recipe.Axis = {
  _ALONE: _BASELINE,
  _BETAS: _BASELINE | {"inner.b1": 0.8, "inner.b2": 0.99},
  "single learner": _SINGLE | {"outer.momentum": 0.53},
  "recipe": _SIX,
  "no recipe": _SIX | _recipe.NO_RECIPE,
}
_RATE = "inner.learning_rate"
_SOURCE = {"data.source": "experiments.studies._recipe:python_source"}
_GAPS = {
  _ALONE: "gap to data-parallel with the recipe, as a share of the gap "
  "without it",
  _BETAS: "the same share, if data-parallel training has the other betas",
}
_WITH, _WITHOUT = {"method": "recipe"}, {"method": "no recipe"}

STUDY = _recipe.TINY_STUDY._replace(
  grid={"method": _METHODS, _RATE: (3e-3, 6e-3, 1.2e-2, 2.4e-2, 4.8e-2)},
  defaults={**PUBLISHED_RECIPE, **_recipe.EVALUATION, **_SOURCE},
  tuned=_RATE,
  baseline={"method": _ALONE},
  claims=[
    *(
      Claim(text, _WITH, over=_WITHOUT, gap_to={"method": baseline}, below=50)
      for baseline, text in _GAPS.items()
    ),
    loss_over("method", "recipe", "no recipe", below=0),
    loss_over("method", "recipe", "single learner", below=0),
  ],
)

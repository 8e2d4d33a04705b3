"""How much of the gap comes from the size of our models?

The DiLoCo scaling laws train eight learners on 20 tokens for each parameter.
Their gap to data-parallel training grows as models shrink, from 1.1% at 2.4 B
parameters to 3.9% at 35 M. So ours should be above 3.9%. Eight learners use the
paper's method here, on the same 20 tokens for each parameter. All runs have the
same batch and learning rates, and no data repeats.

The gap is about 5% at all three sizes, which is above theirs, as expected.
Three seeds show no trend within so narrow a range.
"""

from ..study import loss_over
from ._paper import PAPER
from ._scaled import BASE, BATCH, DATA_PARALLEL, PARAMETERS, SOUND, divide

# Width and hidden units, by thousands of parameters.
_SHAPES = {20: (24, 64), 45: (40, 100), 100: (64, 148)}
_MODELS = {
  f"{size} k": {
    "model.width": width,
    "model.head_width": width // 2,
    "model.hidden": hidden,
    "more_tokens": 1000 * size / PARAMETERS - 1,
  }
  for size, (width, hidden) in _SHAPES.items()
}
_METHODS = {
  DATA_PARALLEL: divide(BATCH, 1),
  SOUND: divide(BATCH, 8) | PAPER,
}

STUDY = BASE._replace(
  paper="Table 14; Scaling Laws for DiLoCo (arXiv 2503.09799)",
  grid={"size": _MODELS, "method": _METHODS},
  tokens=(20 * PARAMETERS,),
  baseline={"method": DATA_PARALLEL},
  claims=[
    loss_over("method", SOUND, DATA_PARALLEL, {"size": size}, above=3.9)
    for size in _MODELS
  ],
)
QUICK = STUDY._replace(tokens=(60_000,))

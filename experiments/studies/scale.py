"""Does the gap to data-parallel training shrink with larger models?

Models of 0.1, 0.3 and 0.8 M parameters train on 1, 2 and 6 times `--tokens`. In
the published runs, that is 7 to 10 tokens per parameter. With four learners,
their gaps are 6.0%, 4.2% and 1.8%.

The study does not separate model size from run length, and longer runs alone
also shrink the gap ([token_budget](token_budget.md)). The paper's sizes, 2 to
9 B parameters, cannot be tested here.

The inner learning rate falls with the model size, and is the same for both
methods. It was not tuned for the middle model. For the largest model,
data-parallel training is 0.4% better at a lower rate
([inner_rate](inner_rate.md); one seed).
"""

from ..study import Study, loss_over
from . import BEST_RATE, DECOUPLED, KINDS, TINY

_MIDDLE = {"model.width": 80, "model.layers": 3, "model.hidden": 240}
_MIDDLE |= {"inner.learning_rate": 8e-3, "more_tokens": 1}
_MODELS = {  # the keys of both kinds, and of the learners
  "0.1 M": (TINY | BEST_RATE, DECOUPLED),
  "0.3 M": (_MIDDLE, DECOUPLED),
  "0.8 M": ({"more_tokens": 5}, {}),  # the config's own model
}
_RUNS = {
  f"{size}, {kind}": both | keys
  for size, (both, four) in _MODELS.items()
  for kind, keys in {"alone": KINDS["data-parallel"], "four": four}.items()
}

STUDY = Study(
  paper="Table 14, Figure 7a",
  grid={"parameters": _RUNS},
  claims=[
    loss_over("parameters", f"{size}, four", f"{size}, alone", below=6)
    for size in _MODELS
  ],
  tokens=(500_000,),
)

"""Does the distance to data-parallel training shrink with larger models?

It does, where tokens grow with the parameters (7 to 10 for each; the models get
1, 2 and 6 times `--tokens`): from 6.0 to 4.2 and 1.8%. Size and length are not
told apart by this: length alone shrinks it, too (token_budget). The paper's own
sizes, 2 to 9 B parameters, cannot be tested here.

The inner rate falls with the size, and is the same for both kinds. The middle
one was not swept; the last is 0.4% short of data-parallel's best (inner_rate).
"""

from ..study import Study, loss_over
from . import BEST_RATE, DECOUPLED, KINDS, TINY

_MIDDLE = {"model.width": 80, "model.layers": 3, "model.hidden": 240}
_MIDDLE |= {"inner.learning_rate": 8e-3, "more_tokens": 1}
_MODELS = {  # the keys of both kinds, and of the learners
  "0.1 M": (TINY | BEST_RATE, DECOUPLED),
  "0.3 M": (_MIDDLE, DECOUPLED),
  "0.8 M": ({"more_tokens": 5}, {}),  # the runs of parity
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

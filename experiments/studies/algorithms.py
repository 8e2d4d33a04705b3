"""How do the five algorithms compare, with equal tuning effort?

All have the same model, global batch and tokens, and no failures. Every
algorithm but data-parallel training has four learners and H = 24, with its own
merge rule and compression.

Each algorithm gets the same search on the first seed. It has two choices of
optimizer, and for each a rate that is raised or lowered until the loss rises.
The claims compare each algorithm at its best.

- For learners, the search is of the outer step, and the rate is its learning
  rate. The second choice adds the spectral step. Both have Nesterov momentum of
  0.5, except in Asynchronous Local-SGD, which does
  [better without](async_momentum.md).
- Data-parallel training has no outer step, so its search is of AdamW, whose
  learning rate is 0.032 times the rate. The first choice has the betas 0.6 and
  0.995, and the second 0.8 and 0.99. Learners always have the first betas, and
  an inner learning rate of 0.016.

Data-parallel training has the lowest loss. Decoupled DiLoCo is 1.2% behind it,
and DiLoCo, Streaming DiLoCo and Asynchronous Local-SGD are 3.1%, 6.1% and 6.7%
behind. The spectral step lowers the loss of all four. Without it, Decoupled
DiLoCo is 4.5% behind.
"""

from ..study import loss_over
from ._paper import ALONE, BASE
from ._recipe import Axis

# These two axes set outer and inner keys. The last axis then fixes the group
# that an algorithm does not search.
_BETAS = {"inner.b1": 0.6, "inner.b2": 0.995}
_OPTIMIZERS = {
  "first": {"outer.spectral": False} | _BETAS,
  "second": {"outer.spectral": True, "inner.b1": 0.8, "inner.b2": 0.99},
}
_RATES = {
  str(x): {"outer.learning_rate": x, "inner.learning_rate": round(0.032 * x, 6)}
  for x in (0.12, 0.18, 0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8)
}
_FOUR = _BETAS | {"inner.learning_rate": 0.016, "outer.momentum": 0.5}
_FOUR |= {"learners.count": 4}
_NO_OUTER = {"outer.spectral": False, "outer.learning_rate": 1.0}
_ALONE, _OURS = "data-parallel", "Decoupled DiLoCo"
_ASYNC = {"variant": "async_local_sgd", "outer.momentum": 0.0}
_ALGORITHMS: Axis = {
  _ALONE: ALONE | _NO_OUTER,
  "DiLoCo": _FOUR | {"variant": "diloco"},
  "Streaming DiLoCo": _FOUR | {"variant": "streaming_diloco"},
  "Asynchronous Local-SGD": _FOUR | _ASYNC,
  _OURS: _FOUR,
}

STUDY = BASE._replace(
  grid={"optimizer": _OPTIMIZERS, "rate": _RATES, "algorithm": _ALGORITHMS},
  tuned="rate",
  baseline={"algorithm": _ALONE},
  claims=[
    loss_over("algorithm", _OURS, _ALONE, below=2),
    loss_over("algorithm", _OURS, "DiLoCo", below=1),
    loss_over("algorithm", _OURS, "Streaming DiLoCo", below=1),
    loss_over("algorithm", _OURS, "Asynchronous Local-SGD", below=0),
  ],
)

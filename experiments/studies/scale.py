"""Does the distance to data-parallel training shrink with larger models?

A million tokens for each: far too few for the largest, as for all of its kind.
All have an inner rate of 4e-3; at its best the smallest has 6.1% (small_rate).

At equal tokens it does not: the larger a model, the earlier in its training it
is stopped. With six times as many, the largest is at 1.8% (parity). The paper's
own sizes, 2 to 9 B parameters, cannot be tested here.
"""

from experiments.studies import KINDS
from experiments.study import Study, loss_over

_MODELS = {
  "0.1 M": {"model.preset": "dense_tiny"},
  "0.4 M": {
    "model.preset": "dense_small",
    "model.width": 80,
    "model.layers": 3,
  },
  "0.8 M": {"model.preset": "dense_small"},
}

STUDY = Study(
  paper="Table 14, Figure 7a",
  grid={"parameters": _MODELS, "kind": KINDS},
  baseline={"kind": "data-parallel"},
  claims=[
    loss_over(
      "kind", "decoupled", "data-parallel", {"parameters": size}, below=6
    )
    for size in _MODELS
  ],
)

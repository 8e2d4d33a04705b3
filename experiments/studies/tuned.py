"""How far are four learners behind data-parallel training, each at its best?

The best run of each kind in [tuning](tuning.md), where seed 0 chose them: 0.8 M
parameters, 6 M tokens, AdamW at 2e-3 with b1 = 0.8 and b2 = 0.99. The learners
also warm up for 1 M tokens, end at 0.15 of that rate, and have RDA by row and
an outer rate of 0.6 with momentum 0.75. Data-parallel training gains 0.03% by a
rate of 3e-3 (one seed).
"""

from ..study import Study, loss_over
from .tuning import RUNS

STUDY = Study(
  paper="Table 14",
  grid={
    "kind": {
      "data-parallel": RUNS["data-parallel, other means"],
      "decoupled": RUNS["long warm-up"],
    }
  },
  baseline={"kind": "data-parallel"},
  claims=[loss_over("kind", "decoupled", "data-parallel", below=1)],
  tokens=(6_000_000,),
)

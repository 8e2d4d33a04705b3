"""How large is the gap to data-parallel training after tuning both?

This study repeats two runs of [tuning](tuning.md) with three seeds. The gap is
0.64%. The settings were chosen on seed 0, and the other two seeds give 0.6% and
0.7%.

Both methods have 0.8 M parameters, 6 M tokens, and AdamW at a learning rate of
2e-3 with b1 = 0.8 and b2 = 0.99. The learners also warm up for 1 M tokens, and
end at 0.15 of that learning rate. They use RDA per row, and an outer learning
rate of 0.6 with momentum 0.75.

The search tried more settings for the learners than for data-parallel training.
The best data-parallel run of the search, at a learning rate of 3e-3, was 0.03%
better than the one used here.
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

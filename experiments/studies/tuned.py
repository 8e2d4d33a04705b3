"""How far are four learners behind data-parallel training, each at its best?

The best run of each kind in tuning, with two more seeds. Seed 0 is the one that
they were chosen by.
"""

from experiments.studies import tuning
from experiments.study import Study, loss_over

_RUNS = tuning.STUDY.grid["what"]

STUDY = Study(
  paper="Table 14",
  grid={
    "kind": {
      "data-parallel": _RUNS["data-parallel, other means"],
      "decoupled": _RUNS["long warm-up"],
    }
  },
  baseline={"kind": "data-parallel"},
  claims=[loss_over("kind", "decoupled", "data-parallel", below=1)],
  tokens=(6_000_000,),
)

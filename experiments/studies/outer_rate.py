"""Does parity have the best outer rate?

Its model and its budgets, with the momentum of 0.5 that it has. Of several
budgets, the claims are those of the largest.
"""

from ..study import Study, loss_over

STUDY = Study(
  paper="Section 4",
  grid={
    "outer.learning_rate": {
      "0.4": {},  # parity's own, whose runs these are
      "0.7": {"outer.learning_rate": 0.7},
      "1.0": {"outer.learning_rate": 1.0},
    }
  },
  config="experiments/parity/config.py:int4_up",
  baseline={"outer.learning_rate": "0.4"},
  claims=[
    loss_over("outer.learning_rate", rate, "0.4", above=0)
    for rate in ("0.7", "1.0")
  ],
  tokens=(1_500_000,),
)

"""Does the parity study use the best outer learning rate?

These runs have the model, the token budgets and the outer momentum (0.5) of
[parity](parity.md). If there are several budgets, the claims refer to the
largest.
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

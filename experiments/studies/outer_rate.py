"""Which outer learning rate suits the model of 0.8 M parameters?

Four learners train with the config `parity` and an outer momentum of 0.5. The
lowest of the three rates, 0.4, is the best at both token budgets. Lower rates
were not tried. The claims refer to the larger budget.
"""

from ..study import Study, loss_over

STUDY = Study(
  paper="Section 4",
  grid={
    "outer.learning_rate": {
      "0.4": {},  # that of the config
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

"""Do learners need another inner learning rate than data-parallel training?

A comparison is fair only if both methods have their best learning rate. These
runs have 0.8 M parameters and 6 M tokens. Of the three rates, 4e-3 is the best
for four learners. Data-parallel training is 0.4% better at 2e-3, so a
comparison at 4e-3 understates the gap by that much.
"""

from ..study import Study, loss_over

STUDY = Study(
  paper="Section 4",
  grid={
    "variant": ("data_parallel", "int4_up"),
    "inner.learning_rate": {
      "2e-3": {"inner.learning_rate": 2e-3},
      "4e-3": {},  # that of the config
      "8e-3": {"inner.learning_rate": 8e-3},
    },
  },
  claims=[
    loss_over(
      "inner.learning_rate", rate, "4e-3", {"variant": variant}, above=0
    )
    for variant in ("data_parallel", "int4_up")
    for rate in ("2e-3", "8e-3")
  ],
  tokens=(1_000_000,),
)

"""Do decoupled learners want another inner rate than data-parallel training?

The gap that parity measures is fair only if both have their best.
Data-parallel training is 0.4% better at 2e-3, so that gap is as much too small.
"""

from ..study import Study, loss_over

STUDY = Study(
  paper="Section 4",
  grid={
    "variant": ("data_parallel", "int4_up"),
    "inner.learning_rate": {
      "2e-3": {"inner.learning_rate": 2e-3},
      "4e-3": {},  # parity's own, whose runs these are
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

"""What does a faulty learner cost, if nobody chooses its fault?

Each seed draws a fault and a run from `experiments/_workloads/faults.py`: wrong
steps, noise or a damaged optimizer state, which begins at once or creeps in, on
one of 2 to 8 learners, and possibly after an outage or a restart or on a slow
store. The faulty learner reports its loss. The run is compared with one in
which that learner leaves when the fault begins. The models' losses have
different units, so only their ratios mean anything. The settings below are
those of the first seed.

The guard was fixed before these seeds were run. Two of the 50 faults cost more
than 1%. Both are named, and both exceed the bound of 4%. They are slight noise
from a learner that reports no learning rate, whose updates are limited too
little. Seed 69142 has a decaying schedule, and costs -0.4% instead of 37% if
the rate is reported. Seed 69113 costs 4.6%.

An earlier form of the rule took an erratic loss for noise. It was run on the
seeds 69000 to 69049, where it cost -0.6% on average. Their worst, seed 69011,
still costs 14.6%: its steps go in the wrong direction too slowly to raise its
loss.
"""

from .._claims import WorstSeedClaim
from ..study import Claim, Study

_FAULTY, _GONE = {"learner": "faulty"}, {"learner": "leaves"}


def _write_baseline_script(seed: int) -> str:
  # This import runs a user's own package `experiments`, if there is one.
  # Listing the studies must not do that.
  from .._workloads import faults

  return faults.draw(seed).write_script(leaves=True)


STUDY = Study(
  paper="",
  config="experiments/_workloads/faults.py",
  grid={
    "learner": {"faulty": {}, "leaves": {"faults": _write_baseline_script}}
  },
  keys={"variant": str},
  claims=[
    Claim("mean loss vs. the run without it", _FAULTY, _GONE, below=1),
    WorstSeedClaim("worst loss vs. that run", _FAULTY, _GONE, below=4),
  ],
  baseline=_GONE,
  tokens=(0,),
  seeds=50,
  first_seed=69_100,
  defaults={},
)

"""What does a faulty learner cost, if nobody chooses its fault?

Each seed draws a fault and a run from `experiments/_workloads/faults.py`: wrong
steps, noise or a damaged optimizer state, which begins at once or creeps in, on
one of 2 to 8 learners, and possibly after an outage or a restart or on a slow
store. The faulty learner reports its loss. The run is compared with one in
which that learner leaves when the fault begins. The models' losses have
different units, so only their ratios mean anything. The settings below are
those of the first seed.
"""

from .._claims import WorstSeedClaim
from .._workloads import faults
from ..study import Claim, Study

_FAULTY, _GONE = {"learner": "faulty"}, {"learner": "leaves"}


def _write_baseline_script(seed: int) -> str:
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

"""What does the guard against faulty learners cost healthy training?

Each seed draws a workload from `experiments/_workloads`: a small model of text,
images or sparse IDs, an optimizer, a schedule, what its steps report, how the
learners' data and speeds differ, and who joins or leaves. It trains for 288
rounds with the default synchronization, and again with `sync.outlier_factor=0`.
The workloads' losses have different units, so only their ratios mean anything.
The settings below are those of seed 0. About half of the seeds use the recipe.

Half of the seeds have a training loss that nears zero, or that rises by design
on one learner or on all. The guard was fixed before these seeds were run.
"""

from .._claims import WorstSeedClaim
from ..study import Claim, Study

_ON, _OFF = {"guard": "on"}, {"guard": "off"}

STUDY = Study(
  paper="",
  config="experiments/_workloads/config.py",
  grid={"guard": {"on": {}, "off": {"sync.outlier_factor": 0.0}}},
  keys={"variant": str},
  claims=[
    Claim("mean loss vs. no guard", _ON, _OFF, below=0.5),
    WorstSeedClaim("worst loss vs. no guard", _ON, _OFF, below=3),
    Claim("learners restarted", _ON, what="dismissed", below=0.001),
    Claim("learners excluded", _ON, what="excluded", below=0.001),
  ],
  baseline=_OFF,
  tokens=(0,),
  seeds=100,
  first_seed=69_100,
  defaults={},
)

"""What does the guard against faulty learners cost healthy training?

Each seed draws a workload from `experiments/_workloads`: a small model, an
optimizer, a schedule, what its steps report, how the learners' data and speeds
differ, and who joins or leaves. It trains with the default synchronization, and
again with `sync.outlier_factor=0`. The workloads' losses have different units,
so only their ratios mean anything. The settings below are those of the first
seed. About half of the seeds use the recipe.

Of the 100 seeds, 47 train on a plateau or with a KL loss, and 31 have a loss
that nears zero or rises by design. 33 have a batch of 4 or 8 examples instead
of 64, and 39 train for 720 rounds instead of 288. The 47 have four fragments,
36 have eight, and 17 have the default of 24.

In the runs "on, in loops", the guard treats the learners as it treats joined
loops: their probes change the training, and they are never restarted. The guard
was fixed before these seeds were run.

Nobody is restarted or excluded, and the mean cost is 0.1% in both forms. Both
miss the bound of 3% for the worst seed, in runs of Lion without a decay:

- As programs, one seed ends 12.5% behind. Its held-out loss varies by 6% from
  one evaluation to the next. Over 30 evaluations in the run's second half, it
  is 0.2% ahead.
- As loops, three seeds end 3.4 to 7.8% behind, and two 3.1 and 5.2% ahead. That
  is not only noise: one of them is 4.2% behind over those 30 evaluations. No
  update of a loop is refused, so the cause is the probe.
"""

from .._claims import WorstSeedClaim
from ..study import Claim, Study

_ON, _OFF = {"guard": "on"}, {"guard": "off"}
_LOOPS = {"guard": "on, in loops"}

STUDY = Study(
  paper="",
  config="experiments/_workloads/config.py",
  grid={
    "guard": {
      "on": {},
      "on, in loops": {"options.as_loop": True},
      "off": {"sync.outlier_factor": 0.0},
    }
  },
  # A seed draws one batch for all its runs, so no program need be asked.
  keys={"variant": str, "derived": ("batch",)},
  claims=[
    Claim("mean loss vs. no guard", _ON, _OFF, below=0.5),
    WorstSeedClaim("worst loss vs. no guard", _ON, _OFF, below=3),
    Claim("learners restarted", _ON, what="dismissed", below=0.001),
    Claim("learners excluded", _ON, what="excluded", below=0.001),
    Claim("loops: mean loss vs. no guard", _LOOPS, _OFF, below=0.5),
    WorstSeedClaim("loops: worst loss vs. no guard", _LOOPS, _OFF, below=3),
  ],
  baseline=_OFF,
  tokens=(0,),
  seeds=100,
  first_seed=85_200,
  defaults={},
)

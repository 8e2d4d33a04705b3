"""What does a faulty learner cost, if nobody chooses its fault?

Each seed draws a fault and a run from
`experiments/studies/_workloads/faults.py`: wrong steps, noise or a damaged
optimizer state, which begins at once or creeps in, on one of 2 to 8 learners,
and possibly after an outage or a restart or on a slow store. About a third of
the seeds have non-IID data. The faulty learner reports its loss and its
rate. The run is compared with one in which that learner leaves when the fault
begins. The models' losses have different units, so only their ratios mean
anything.

Each fault runs without a guard, with the defaults, and with the strict keys
`sync.outlier_factor=20` and `sync.peer_factor=3`. In the runs "loop", the guard
treats the learners as it treats joined loops: they take no probes, and they are
never dismissed. The runs "gross" have the defaults and another fault: updates
that are not finite, huge noise or, in a program, steps that diverge. The guard
was not tuned on these seeds.

Findings:

**The defaults contain the gross faults**, which cost at most 1.1%. **They let a
loop's other faults through**, and those cost up to 51%. This is each seed's
cost in percent. It is negative if a mild fault still adds to the training.

| fault and size | no guard | program | loop | strict program | strict loop |
| --- | --- | --- | --- | --- | --- |
| factor 3.7 | -10.3 | -10.3 | -10.3 | -10.3 | -10.3 |
| state 2.3 | 22.5 | -1.8 | 18.4 | -1.7 | -1.6 |
| factor 8.5 | -0.4 | -0.4 | -0.4 | -0.4 | -0.4 |
| state 6.8 | 815,764,633.0 | 0.4 | 51.1 | 0.4 | 1.6 |
| direction 0.48 | 39.3 | 0.2 | 39.3 | 0.2 | 0.7 |
| factor 8.4 | -2.4 | -2.4 | -2.4 | -4.2 | -4.2 |
| noise 0.012 | 15.0 | 15.4 | 15.0 | 6.0 | 6.2 |
| direction 1.1 | 1.6 | 1.6 | 1.6 | 2.7 | 2.7 |
| state 2.1 | 0.9 | 0.9 | 0.9 | 0.9 | 0.9 |

A program's probe finds the damaged states and the reversed steps that cost
most. It misses slight noise, which costs 15%. The strict keys lower that to 6%,
which misses their bound. With the defaults, every run that loses over 2% names
a learner.

Nine seeds are few, and do not show the worst case.
"""

from .._runner.settings import STRICT_GUARD
from ..study import Study
from ._fault_runs import GONE, claim_contained, make_gross, write_leaving_script

_LOOP = {"options.as_loop": True}
_CONTAINED = "gross program", "gross loop", "strict program", "strict loop"

STUDY = Study(
  paper="",
  config="experiments/studies/_workloads/faults.py",
  grid={
    "learner": {
      "no guard": {"sync.outlier_factor": 0.0},
      "program": {},
      "loop": _LOOP,
      "strict program": STRICT_GUARD,
      "strict loop": STRICT_GUARD | _LOOP,
      "gross program": make_gross(as_loop=False),
      "gross loop": make_gross(as_loop=True) | _LOOP,
      "leaves": {"faults": write_leaving_script},
    }
  },
  # A seed draws one batch for all its runs, so no program need be asked.
  keys={"variant": str, "derived": ("batch",)},
  claims=[x for label in _CONTAINED for x in claim_contained(label)],
  baseline=GONE,
  tokens=(0,),
  seeds=9,
  first_seed=131_200,
)

"""What does the guard against faulty learners cost healthy training?

Each seed draws a workload from `experiments/studies/_workloads`: a small model,
an optimizer, a schedule, what its steps report, how the learners' data and
speeds differ, and who joins or leaves. It trains with the defaults, and again
with `sync.outlier_factor=0`. The workloads' losses have different units, so
only their ratios mean anything.

In the runs "on, in loops", the guard treats the learners as it treats joined
loops: they take no probes, and they are never restarted. The guard was not
tuned on these seeds.

A workload's own noise comes from its run without the guard, which is evaluated
every 24 rounds. It is the largest relative rise of the held-out loss from one
evaluation to the next, among the last five. A loss that falls steadily has no
noise. The claims about the worst seed subtract it from that seed's cost.

Findings:

**On average, the guard costs nothing: -0.04% in programs and 0.00% in loops.**
The programs' interval reaches 0.12%, so these seeds do not prove the bound of
0.1%. No learner is restarted, and no update is refused for its size. About a
third of the runs name a healthy learner.

- In loops, 59 runs end with exactly the loss that they have without a guard.
- In programs, 51 do. The others end between 3.2% lower and 2.6% higher, and the
  worst of them has a noise of 2%. A program's outsized updates wait for its
  probe, which changes the order of the merges. One run on a plateau measures a
  harm, has 3% of its updates refused, and loses 0.2%.

Of the 60 workloads, 12 fine-tune a trained model on a task that drifts, 9 are
solvers, and 9 have a layer that initializes itself. 15 train on a plateau or
with a KL loss, 16 have steps that grow a thousandfold without a reported rate,
and 14 have an idle peer.
"""

from .._runner.claims import BeyondNoiseClaim
from ..study import Claim, Study

_ON, _OFF = {"guard": "on"}, {"guard": "off"}
_LOOPS = {"guard": "on, in loops"}

STUDY = Study(
  paper="",
  config="experiments/studies/_workloads/config.py",
  grid={
    "guard": {
      "on": {},
      "on, in loops": {"options.as_loop": True},
      "off": {"sync.outlier_factor": 0.0, "eval.every_rounds": 24},
    }
  },
  # A seed draws one batch for all its runs, so no program need be asked.
  keys={"variant": str, "derived": ("batch",)},
  claims=[
    Claim("mean loss vs. no guard", _ON, _OFF, below=0.1),
    BeyondNoiseClaim("worst loss beyond its noise", _ON, _OFF, below=2),
    Claim("learners restarted", _ON, what="dismissed", below=0.001),
    Claim("learners excluded", _ON, what="excluded", below=0.001),
    Claim("loops: mean loss vs. no guard", _LOOPS, _OFF, below=0.1),
    BeyondNoiseClaim("loops: worst beyond its noise", _LOOPS, _OFF, below=2),
  ],
  baseline=_OFF,
  tokens=(0,),
  seeds=60,
  first_seed=130_800,
)

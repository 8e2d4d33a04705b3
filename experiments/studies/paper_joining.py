"""How long does a learner take to join on a slow link?

Four learners take steps of one second, with the default settings and a model of
1.5 B parameters. Only the protocol and its transfers are simulated. One learner
is killed and comes back without a checkpoint. A label gives the steps in which
a learner's link carries one f32 copy of the model. The time to rejoin lasts
from the restart until the learner's first update is merged. Outer steps have
two bits throughout, as after the codec's warm-up.

We read the paper's figure as follows. A new learner needs three copies, the
parameters and AdamW's moments, and its link carries one more in every H steps.
The paper allows a recovery H steps, and counts only the rest as lost. That is
max(0, 4 c - H) steps if a copy takes c: none up to c = 6, and at c = 24 as many
as the 3 c for which data-parallel training stops. We count in the same way, and
the bounds are the paper's values, or one step where it has none.

Findings:

On slow links, a learner rejoins in the time of about two copies. It loses fewer
steps than in the paper, because it receives [reduced
moments](../../docs/explanation/large_models.md#reduced-moments) and catches up
with compressed outer steps. The other learners keep their speed. Even where no
step counts as lost, the new learner contributes nothing until it has rejoined.
"""

from ..study import Claim, loss_over
from ._paper import BASE, UNSCALED

_AXIS = "steps per copy"
_MODEL_GBIT = 48.3
_KEYS = {
  "--compute": "none",
  "model.preset": "dense_2b",
  "learners.count": 4,
  **UNSCALED,
  "sync.keep_progress": False,
  "sync.warmup_steps": 0,
  "sim.step_s": 1.0,
  "stop.rounds": 400,
  "stop.tokens": 0,
  "recovery.checkpoint_rounds_max": 0,
  "live.checkpoint_every_steps": 0,
  "faults": "at round 100 kill learner 3 for 10s",
}
_LINKS = {
  str(steps): {"sim.link_gbps": (_MODEL_GBIT / steps,)}
  for steps in (1, 3, 6, 12, 24)
}
_PAPER_STEPS = {str(c): max(4 * c - 24, 1) for c in (6, 12, 24)}

STUDY = QUICK = BASE._replace(
  paper="Figure 12",
  grid={_AXIS: _LINKS},
  keys=_KEYS,
  tokens=(0,),
  first_seed=10,
  claims=[
    loss_over(_AXIS, 6, 1, below=5).about("virtual_s", "time"),
    *(
      Claim(f"steps lost at c = {c}", {_AXIS: c}, below=x, what="lost_steps")
      for c, x in _PAPER_STEPS.items()
    ),
  ],
)

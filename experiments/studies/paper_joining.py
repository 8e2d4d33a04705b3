"""How long does a learner take to join on a slow link?

Four learners take steps of one second, with the default settings and a model of
1.5 B parameters. Only the protocol and its transfers are simulated. One learner
is killed and comes back without a checkpoint. A label gives the steps in which
a learner's link carries one f32 copy of the model. The time to rejoin lasts
from the restart until the learner's first update is merged.

We read the paper's figure as follows. A new learner needs three copies, the
parameters and AdamW's moments, and its link carries one more in every H steps.
So it loses max(0, 4 c - H) steps if a copy takes c, which is none up to c = 6.
The other learners lose nothing. Data-parallel training stops for 3 c steps,
which is the bound of the last claims.

The other learners do keep their speed. But the new learner takes about two
copy times on slow links until it is merged, and it also loses steps where the
paper's learner loses none.
"""

from ..study import Claim, loss_over
from ._paper import BASE

_AXIS = "steps per copy"
_MODEL_GBIT = 48.3
_KEYS = {
  "--compute": "none",
  "model.preset": "dense_2b",
  "learners.count": 4,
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
_REJOIN = "time to rejoin"

STUDY = QUICK = BASE._replace(
  paper="Figure 12",
  grid={_AXIS: _LINKS},
  keys=_KEYS,
  tokens=(0,),
  claims=[
    loss_over(_AXIS, 6, 1, below=5).about("virtual_s", "time"),
    loss_over(_AXIS, 6, 1, below=25).about("rejoin_s", _REJOIN),
    *(
      Claim(
        f"{_REJOIN} at c = {c}", {_AXIS: str(c)}, None, 3 * c, what="rejoin_s"
      )
      for c in (6, 12, 24)
    ),
  ],
)

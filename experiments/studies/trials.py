"""Do three further ideas help eight heterogeneous learners?

Four learners take up to 1.5 times as long for a step, and two have an uplink
that carries two updates in three steps.

- *median*: each tensor of an update is scaled to the median of its norms across
  the updates.
- *progress*: after a commit that merged its update, a learner keeps the steps
  that it has taken since.
- *controller*: K is one less than the number of updates in the last round. The
  time between rounds, and with it H and the grace window, grows by 1% for each
  missing learner and falls by 1% if none is missing. It stays between half and
  twice its usual value.

Only *progress* helps, and it is available as `sync.keep_progress`. The
controller merges more tokens, but its longer H costs more than that gains.
ddiloco does not include the other two, so the command checks out a commit that
does.
"""

from ..study import Study, loss_over
from . import DECOUPLED, TINY

_TRIALS = {x: {"sync.trial": x} for x in ("median", "progress", "controller")}
_CLUSTER = {
  "learners.count": 8,
  "learners.slowdown": (1.0, 1.0, 1.0, 1.0, 1.2, 1.2, 1.5, 1.5),
  "sim.uplink_s": (0.0, 0.0, 0.0, 0.15),
}

STUDY = Study(
  paper="Left open",
  grid={"trial": {"none": {}} | _TRIALS},
  keys=TINY | DECOUPLED | _CLUSTER,
  baseline={"trial": "none"},
  claims=[loss_over("trial", name, "none", below=0) for name in _TRIALS],
  commit="5434414",
)

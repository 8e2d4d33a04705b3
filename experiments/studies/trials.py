"""Do three further ideas help eight heterogeneous learners?

Four of the learners take 1.2 or 1.5 times as long for a step as the others. Two
learners have an uplink that carries only two updates in three steps.

- *median norm*: each tensor of an update is scaled to the median of that
  tensor's norms in all updates of the round.
- *keep progress*: when a commit merges a learner's update, the learner keeps
  the steps that it has taken since it sent the update.
- *adaptive quorum*: K is one less than the number of updates in the last round.
  After a round, the time between rounds grows by 1% for each missing learner,
  or falls by 1% if none was missing. H and the grace window change with it. It
  stays between half and twice its usual value.

Only keeping progress helps, by 0.5%. It is available as `sync.keep_progress`.
The adaptive quorum merges more tokens, but it synchronizes less often and its
loss is 0.6% higher. ddiloco includes neither it nor the median norm, so the
command checks out a commit that does.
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

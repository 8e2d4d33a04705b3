"""Do three more ideas help eight learners that are neither equal nor near?

Four of them are up to half as slow again, and two have an uplink that carries
two answers in three steps.

- *median*: every tensor of an answer is scaled to the median of their norms.
- *progress*: a learner keeps, on top of a commit, what it has stepped since the
  answer that the commit counts.
- *controller*: K is one less than the last round has counted. The time between
  rounds, and with it H and grace, grows by 1% for each learner that was missing
  and falls by 1% if none was, between half and twice what it is otherwise.

Progress helps, and has become `sync.keep_progress`. The controller merges more,
but by a longer H, which costs more than that brings. It and median are deleted.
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

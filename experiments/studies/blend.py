"""Should a learner keep a share of its own parameters at a commit?

Alpha (`sync.blend`) is that share. The paper expects 0 to be best with many
learners, and a larger share to help with two learners and a long overlap. In
these runs, learners apply each commit exactly tau steps after they sent their
updates.

With the paper's tau = 2, eight learners do better with alpha = 0: a share of
0.5 raises their loss by 1.9%. With tau = 10, commits overwrite 42% of the
steps. A share of 0.5 then lowers the loss by 2.2% for two learners, and by 0.5%
even for eight.
"""

from ..study import Study, loss_over
from . import DECOUPLED, TINY
from .overlap import LATE

_RUNS = {
  f"M = {count}, tau = {tau}, alpha = {alpha}": {
    "learners.count": count,
    "sync.overlap_steps": tau,
    "sync.blend": alpha,
  }
  for count, tau in ((2, 10), (8, 10), (8, 2))
  for alpha in ((0, 0.25, 0.5) if tau == 10 else (0, 0.5))
}

STUDY = Study(
  paper="Appendix D.1",
  grid={"run": _RUNS},
  keys=TINY | DECOUPLED | LATE,
  claims=[
    loss_over("run", f"{run}, alpha = 0.5", f"{run}, alpha = 0", **{side: 0})
    for run, side in (
      ("M = 2, tau = 10", "below"),
      ("M = 8, tau = 10", "above"),
      ("M = 8, tau = 2", "above"),
    )
  ],
)

"""How long can a synchronization take before it costs quality?

Four learners apply each commit exactly tau steps after they sent their updates,
even if it arrives sooner. The commit overwrites those tau steps, out of every
24. Compared with tau = 1, the loss is 0.4% higher with tau = 2, 2.0% with 5,
and 19% with 20.

The cost is smaller in longer runs. With four times the tokens, tau = 5 is 0.8%
behind the default sync settings ([longer](longer.md); one seed).
"""

from ..study import Study, loss_over
from . import DECOUPLED, TINY

LATE = {
  "sync.apply": "at_overlap",
  "sync.wait": "exact",
  "sync.quorum_min": 0,  # all of them, for they wait for each other
}

STUDY = Study(
  paper="Section 3.1; Streaming DiLoCo, Figure 6",
  grid={"sync.overlap_steps": (1, 2, 5, 10, 20)},
  keys=TINY | DECOUPLED | LATE,
  baseline={"sync.overlap_steps": "1"},
  claims=[
    loss_over("sync.overlap_steps", 5, 1, below=1),
    loss_over("sync.overlap_steps", 20, 1, above=0),
  ],
)

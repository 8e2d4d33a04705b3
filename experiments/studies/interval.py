"""How seldom may four learners sync?

Every parameter is synced once in H steps: traffic falls in proportion to it.

With four times the tokens H = 48 costs 0.7%, not 1.5% (longer; one seed).
"""

from ..study import Study, loss_over
from . import DECOUPLED, TINY

STUDY = Study(
  paper="Section 3.1; Scaling Laws for DiLoCo, Figure 9",
  grid={
    "H": {
      str(steps): {
        "sync.interval_steps": steps,
        "sync.num_fragments": min(steps, 24),
      }
      for steps in (6, 12, 24, 48, 96)
    }
  },
  keys=TINY | DECOUPLED,
  baseline={"H": "24"},
  claims=[loss_over("H", 48, 24, below=1), loss_over("H", 96, 24, above=0)],
)

"""How rarely can four learners synchronize?

Every parameter is synchronized once in H steps, so traffic is about inversely
proportional to H. Of the five intervals, H = 12 gives the lowest loss. Compared
with the default of 24, H = 48 raises the loss by 1.5%, and H = 96 by 3.4%.

With four times the tokens, H = 48 raises it by only 0.7% ([longer](longer.md);
one seed).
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

"""What loss do many, slow or distant learners reach?

A model of 0.8 M parameters is trained on eight of the clusters of
[participation](participation.md). The clusters differ in their tokens per
round, so not all losses are comparable.
"""

from ..study import Study, loss_over
from .participation import ROWS

STUDY = Study(
  paper="Section 3.2",
  grid={
    "learners": {
      name: keys for name, (keys, _) in ROWS.items() if "one" not in name
    }
  },
  claims=[
    loss_over("learners", f"4, {name}", "4, tau = 4", below=1)
    for name in ("tau = 8", "far", "far, tau = 8")
  ],
)

"""What do learners reach that are not few, equal and near?

The model of parity, trained on eight clusters of participation. Tokens a round
differ between them, so that not all losses can be compared.

Until learners answered as late as they can and rounds waited for them, 12 to
65% of the work was lost, and losses were higher by 0.0 to 3.1%, most where
most was lost ([numbers](unlike_before.json)).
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

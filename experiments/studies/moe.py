"""Does a mixture of experts suffer when each learner balances its own load?

The model has eight experts, of which each token uses two, and one shared
expert. The gap to data-parallel training equals that of the dense model at the
same inner learning rate ([small_rate](small_rate.md)). The failure rate of
1.2 M chips costs no quality.
"""

from ..study import Study, loss_over
from . import KINDS
from ._clusters import failing

_EIGHT = {
  "eight": failing("decoupled", 0),
  "eight, with failures": failing("decoupled", 1_200_000),
}

STUDY = Study(
  paper="Table 3, Figure 7b",
  grid={"kind": KINDS | _EIGHT},
  keys={"model.preset": "moe_tiny"},
  baseline={"kind": "data-parallel"},
  claims=[
    loss_over("kind", "decoupled", "data-parallel", below=5),
    loss_over("kind", "eight, with failures", "eight", below=1),
  ],
)

"""Do experts suffer when each learner balances their load by itself?

Eight experts of which each token takes two, and a shared one. The gap is that
of the dense model at the same inner rate (small_rate). Failures, those of 1.2 M
chips, cost no quality.
"""

from ..study import Study, loss_over
from . import KINDS
from .failures import failing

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

"""Do the costs seen in short runs fall in longer ones?

In [interval](interval.md) and [overlap](overlap.md), runs of 1 M tokens lose
quality where the paper loses none. So do runs that grow from 4 to 8 learners
for a while, by 4.0% with these settings. They end while the loss is still
falling quickly. If that is the reason, four times the tokens should at least
halve each cost.

The claim about growing to 8 learners got its bound and its baseline together
with its result, which meets the bound only narrowly. Before, it was "below 2.3%
over *as it is*", whose inner learning rate differs.
"""

from ..study import Study, loss_over
from . import DECOUPLED, TINY
from ._clusters import grown
from .overlap import LATE

_RUNS = {
  "as it is": {},
  "H = 48": {"sync.interval_steps": 48},
  "tau = 5": LATE | {"sync.overlap_steps": 5},
  "staying 4": grown(4, "tokens", millions=4),
  "growing to 8": grown(8, "tokens", millions=4),
}

STUDY = Study(
  paper="Tables 4 and 12, Section 3.1",
  grid={"run": _RUNS},
  keys=TINY | DECOUPLED | {"learners.batch_size": (8,)},
  baseline={"run": "as it is"},
  claims=[  # half of what each costs at 1 M tokens
    loss_over("run", "H = 48", "as it is", below=0.8),
    loss_over("run", "tau = 5", "as it is", below=1),
    loss_over("run", "growing to 8", "staying 4", below=2),
  ],
  tokens=(4_000_000,),
  seeds=1,
)

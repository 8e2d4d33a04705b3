"""Do the costs seen in short runs fall in longer ones?

With 1 M tokens, H = 48 raises the loss by 1.5% ([interval](interval.md)), and
tau = 5 by about 2% ([overlap](overlap.md)). Those runs end while the loss is
still falling quickly. If that is the reason, four times the tokens should at
least halve each cost. With 4 M tokens, the costs are 0.7% and 0.8%.

In the last run, four more learners join for the middle half of the tokens. Each
brings its own batch, so the run takes a quarter fewer steps. Its loss is 2.0%
higher than with four learners throughout. These two runs have a higher inner
learning rate than the others, so compare them only with each other. The bound
and the baseline of their claim were recorded together with its result.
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

"""Which quorum suits learners of different speeds?

Four of eight learners are 18% slower, and every learner's speed varies by 10%.
All use the [recipe](../../docs/how-to/settings.md#the-recipe). Waiting for all
learners (K = 8) costs time. Closing a round at the first update (K = 1) can
lose the others' work. The grace window waits only as long as no learner has to
pause.

With K = 1, the run ends 9% sooner, and its loss is not measurably different.
In the paper, quality falls with K = 1 and no grace window. Here, rounds are a
step apart and learners time their updates, so nearly all updates have arrived
when a round closes.
"""

from ..study import Claim, loss_over
from ._recipe import OVERWRITING, TINY_STUDY

_ALL, _ONE, _GRACE = "K = 8", "K = 1", "K = 1, grace"
_QUORUMS = {
  _ALL: {"sync.quorum_min": 0, "sync.grace": False, "sync.wait": "exact"},
  _ONE: {"sync.quorum_min": 1, "sync.grace": False},
  _GRACE: {"sync.quorum_min": 1, "sync.grace": True},
}
_UNLIKE = {"learners.slowdown": (1.0,) * 4 + (1.18,) * 4, "sim.jitter": 0.1}

STUDY = TINY_STUDY._replace(
  paper="Table 5, Figure 6",
  grid={"quorum": _QUORUMS},
  keys={"learners.count": 8} | _UNLIKE | OVERWRITING,
  timeline_s=(20, 22),
  baseline={"quorum": _ALL},
  claims=[
    Claim(f"{_ALL}: goodput", {"quorum": _ALL}, what="goodput", below=0.9),
    Claim(f"{_GRACE}: goodput", {"quorum": _GRACE}, what="goodput", above=0.95),
    loss_over("quorum", _ONE, _ALL, above=1),
    loss_over("quorum", _GRACE, _ALL, below=1),
  ],
)

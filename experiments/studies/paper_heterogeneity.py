"""Which quorum suits learners of different speeds, with the paper's method?

Four of eight learners are 18% slower, and every learner's speed varies by 10%.
The runs wait for all learners (K = 8), close a round at its first update
(K = 1), or add the grace window to that. They are those of
[heterogeneity](heterogeneity.md), which uses the defaults.

A quorum of one raises the goodput from 90% to 97%. Unlike in the paper, it
costs no quality without the grace window. A round then still merges 7.7 of the
eight updates.

[table_5](table_5.md) shows that the pacing of rounds is the reason.
"""

from . import heterogeneity
from ._paper import BASE, PAPER

STUDY = heterogeneity.STUDY._replace(
  keys={**heterogeneity.STUDY.keys, **PAPER},
  defaults=BASE.defaults,
  first_seed=BASE.first_seed,
  timeline_s=(5, 7),
)

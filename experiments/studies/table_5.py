"""Does pacing hide the collapse of a quorum of one without a grace window?

In [paper_heterogeneity](paper_heterogeneity.md), K = 1 without a grace window
costs no quality. But ddiloco's rounds are also paced: they are at least a step
apart. In the paper, a round closes as soon as it has its quorum. The run
"unpaced" does that with a `sync.close_rule`.

Eight learners with the paper's method train a model of 20,000 parameters on 13
tokens for each. Four are 18% slower, and every learner's speed varies by 10%.

It does. Without pacing, a round merges 1.1 updates instead of 7.6, only 11% of
the tokens reach the model, and the loss rises with every seed, by 2.7% on
average. The paper reports no loss for this run, so the size of the effect
cannot be compared.
"""

from ..study import Claim, loss_over
from . import heterogeneity
from ._paper import PAPER
from ._scaled import BASE, BATCH, PARAMETERS, divide

_ALL, _GRACE = "K = 8", "K = 1, grace"
_PACED, _UNPACED = "K = 1, paced", "K = 1, unpaced"
_AT_ONCE = "experiments._paper.literal:close_at_quorum"
_QUORUMS: dict[str, dict[str, object]] = {
  _ALL: {"sync.quorum_min": 0, "sync.grace": False, "sync.wait": "exact"},
  _GRACE: {},
  _PACED: {"sync.grace": False},
  _UNPACED: {"sync.grace": False, "sync.close_rule": _AT_ONCE},
}

STUDY = BASE._replace(
  paper="Table 5, Figure 6",
  grid={"quorum": _QUORUMS},
  keys={**heterogeneity.STUDY.keys, **PAPER, **divide(BATCH, 8)},
  tokens=(13 * PARAMETERS,),
  baseline={"quorum": _ALL},
  claims=[
    loss_over("quorum", _UNPACED, _ALL, above=1),
    loss_over("quorum", _PACED, _ALL, below=1),
    loss_over("quorum", _GRACE, _ALL, below=1),
    Claim(f"{_ALL}: goodput", {"quorum": _ALL}, what="goodput", below=0.9),
    Claim(f"{_GRACE}: goodput", {"quorum": _GRACE}, what="goodput", above=0.95),
  ],
)

"""Does a mixture of experts match data-parallel training in a longer run?

Each token uses two of eight experts, and a shared one. Of the model's 37,000
parameters, 20,000 are active, and it trains on the paper's 61 tokens for each
of those. No data repeats. Eight learners use the paper's method, and have the
failures of the [headline](headline.md). All runs have the same batch and inner
learning rate, and nothing was tuned for this model.

The learners end 4% behind data-parallel training, against 6.6% in [short
runs](paper_moe.md). As in the paper, the failures cost no quality.
"""

from ..study import Study, loss_over
from . import _scaled
from ._paper import QUICK_TOKENS
from ._scaled import CHIPS, DATA_PARALLEL, FAILING, LONG_PAPER, SOUND


def _build(tokens: int) -> Study:
  runs = {
    DATA_PARALLEL: _scaled.make_cluster(tokens, 1),
    SOUND: _scaled.make_cluster(tokens, 8) | LONG_PAPER,
    FAILING: _scaled.make_cluster(tokens, 8, CHIPS) | LONG_PAPER,
  }
  return _scaled.BASE._replace(
    paper="Table 3, Figure 7b",
    grid={"run": runs},
    keys={"model.experts": 8, "model.hidden": 20, "model.shared_hidden": 24},
    tokens=(tokens,),
    baseline={"run": DATA_PARALLEL},
    claims=[
      loss_over("run", FAILING, DATA_PARALLEL, below=1),
      loss_over("run", FAILING, SOUND, below=1),
      loss_over("run", SOUND, DATA_PARALLEL, below=1),
    ],
  )


STUDY, QUICK = _build(61 * _scaled.PARAMETERS), _build(QUICK_TOKENS)

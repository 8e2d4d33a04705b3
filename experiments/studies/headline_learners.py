"""How does the headline's gap depend on the number of learners?

The model, the batch, the hardware and its failures are those of the
[headline](headline.md), and all learners have ddiloco's defaults. Only the
inner learning rate of eight learners was tuned. The others scale it with the
square root of a learner's batch.

Two and four learners end about 0.1% above data-parallel training. Sixteen end
2.3% above it, and miss the target of 2%. More learners finish sooner, because a
failure pauses a smaller part of the cluster. They also merge more of their
tokens: while a learner is paused, the others' commits overwrite its latest
steps.
"""

import math

from ..study import Study, loss_over
from . import _scaled
from ._paper import QUICK_TOKENS
from ._scaled import CHIPS, DATA_PARALLEL, HEADLINE_RATE

_BOUNDS = {2: 1, 4: 1, 16: 2}
_LABEL = "{} learners with failures".format


def _build(tokens: int) -> Study:
  runs = {DATA_PARALLEL: _scaled.make_comparison(tokens, {})[DATA_PARALLEL]}
  for count in 2, 4, 8, 16:
    rate = round(HEADLINE_RATE * math.sqrt(8 / count), 4)
    cluster = _scaled.make_cluster(tokens, count, CHIPS)
    cluster |= _scaled.record_curve(tokens)
    runs[_LABEL(count)] = cluster | {"inner.learning_rate": rate}
  return _scaled.BASE._replace(
    paper="Table 11",
    grid={"run": runs},
    tokens=(tokens,),
    baseline={"run": DATA_PARALLEL},
    claims=[
      loss_over("run", _LABEL(count), DATA_PARALLEL, below=bound)
      for count, bound in _BOUNDS.items()
    ],
  )


STUDY, QUICK = _build(_scaled.TOKENS), _build(QUICK_TOKENS)

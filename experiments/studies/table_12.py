"""Does the gap of eight learners close at the paper's token budgets?

A model of 20,000 parameters trains on 13, 130 and 650 tokens for each, alone or
as eight learners with the paper's method. Both have the same batch and inner
learning rate. The batch doubles from one budget to the next. The shortest runs
have the outer step of the other short runs, and the rest [that of long
runs](outer_tuning.md). Only the longest runs repeat data: they read the corpus
1.1 times.

The gap falls from 6.5% to 1.6%, and is still 1.7% in the longest runs. So it
shrinks with the budget, but does not close as it does for the paper's model.
Nothing was tuned for the longest runs.
"""

from ..study import loss_over
from ._paper import PAPER
from ._scaled import BASE, DATA_PARALLEL, LONG_PAPER, PARAMETERS, SOUND, divide

_SHORTEST = 13
_BUDGETS = {13: (32, PAPER), 130: (64, LONG_PAPER), 650: (128, LONG_PAPER)}
_LABEL = "{} at {} tokens per parameter".format
_RUNS = {
  _LABEL(name, ratio): keys | {"more_tokens": ratio / _SHORTEST - 1}
  for ratio, (batch, method) in _BUDGETS.items()
  for name, keys in (
    (DATA_PARALLEL, divide(batch, 1)),
    (SOUND, divide(batch, 8) | method),
  )
}
_BOUNDS = {13: {"above": 0}, 130: {"below": 1}, 650: {"below": 1}}

STUDY = BASE._replace(
  paper="Table 12",
  grid={"run": _RUNS},
  tokens=(_SHORTEST * PARAMETERS,),
  claims=[
    loss_over("run", _LABEL(SOUND, x), _LABEL(DATA_PARALLEL, x), {}, **bound)
    for x, bound in _BOUNDS.items()
  ],
)
QUICK = STUDY._replace(tokens=(10_000,), keys={"inner.warmup": 5000})

"""Do temporary learners shorten a longer run at the same loss?

Four learners with the paper's method train a model of 20,000 parameters on the
paper's 64 tokens for each. No data repeats. More learners join for the middle
half of the tokens, each with its own batch. A label gives the largest number of
learners. The bounds on the time are 80% of the ideal gain: with 1 + x times the
chips for half of its operations, a run takes 1/2 + 1/(2 + 2 x) of its time.

The runs end 10 to 36% sooner, as in the paper. Unlike there, the loss rises
with the number of learners, by 0.5 to 2.9%. The additional batches leave fewer
steps for the same tokens, and the learning rates were not tuned for that.
"""

from ..study import Study, loss_over
from . import _scaled
from ._clusters import grown
from ._paper import QUICK_TOKENS

_TIME_BOUNDS = {5: -8, 6: -13, 8: -20, 16: -30}
_CLAIMS = [loss_over("learners", n, 4, below=1) for n in _TIME_BOUNDS]
_CLAIMS += [
  loss_over("learners", n, 4, below=bound).about("virtual_s", "time")
  for n, bound in _TIME_BOUNDS.items()
]


def _build(tokens: int) -> Study:
  millions = tokens / 1e6 * 64 / _scaled.LENGTH  # `grown` assumes 64.
  runs = {str(n): grown(n, "tokens", millions) for n in (4, *_TIME_BOUNDS)}
  return _scaled.BASE._replace(
    paper="Table 4",
    grid={"learners": runs},
    keys=_scaled.LONG_PAPER | {"learners.batch_size": (8,)},
    tokens=(tokens,),
    baseline={"learners": "4"},
    claims=_CLAIMS,
  )


STUDY, QUICK = _build(64 * _scaled.PARAMETERS), _build(QUICK_TOKENS)

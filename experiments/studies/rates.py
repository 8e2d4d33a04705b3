"""Is the derived learning rate within a factor of two of the best one?

The quickstart's three learners train decoders of two layers and three widths.
Each width runs with the derived rate, and with a quarter, a half, twice and
four times that rate. If the loss rises alike on both sides of the best rate, a
rate is within a factor of two of it exactly if it beats both a quarter and four
times itself. The runs are short and have small batches, so they do not test how
the rate rises with the batch. The rule was not tuned on this seed.

Findings:

It is near that limit. At each width, twice [the derived
rate](../../docs/how-to/settings.md#the-learning-rate) is the best of five, and
the derived rate ends 0.3% to 0.7% above it. Half of it costs about 5%. At
width 64, four times the rate is level with the derived one, so that claim fails
by less than one seed can show.
"""

from ..study import Claim, Study
from ._rates import CONFIG, label, make_run
from ._tiny import EVALUATION

_WIDTHS = 64, 128, 256
_FACTORS = 0.25, 0.5, 1, 2, 4

STUDY = Study(
  paper="",
  grid={
    "run": {
      label(width, factor): make_run(width, factor)
      for width in _WIDTHS
      for factor in _FACTORS
    }
  },
  claims=[
    Claim(
      f"width {width}: loss with the derived rate over that with {factor} "
      "times that rate",
      {"run": label(width, 1)},
      over={"run": label(width, factor)},
      below=0,
    )
    for width in _WIDTHS
    for factor in (_FACTORS[0], _FACTORS[-1])
  ],
  config=CONFIG,
  defaults=EVALUATION,
  tokens=(600_000,),
  seeds=1,
  first_seed=8100,
)

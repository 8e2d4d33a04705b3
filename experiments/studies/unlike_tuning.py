"""Which settings suit the runs on non-IID data?

The runs are those of the study `unlike`, on a seed that
serves only for tuning. Data-parallel AdamW ("DP") first tries three learning
rates. At the best one, it tries a longer warm-up and other betas, one change at
a time. A warm-up is a share of the run. The learners take the warm-up of 15%
and ddiloco's betas, and try three or four rates.
One seed decides, so small differences may be noise.
"""

from ._scaled import TUNING_SEED
from ._unlike.runs import BASE, CORPORA

_TRIED = [  # the rate, the warm-up and both betas
  *((rate, 0.15, 0.8, 0.99) for rate in (0.004, 0.008, 0.016)),
  (0.008, 0.3, 0.8, 0.99),
  (0.008, 0.15, 0.9, 0.99),
  (0.008, 0.15, 0.6, 0.99),
  (0.008, 0.15, 0.8, 0.95),
]
_BASELINES = {
  "domains": [*_TRIED, (0.008, 0.15, 0.8, 0.9)],
  "languages": _TRIED,
}
_RATES = {
  "domains": (0.003, 0.006, 0.012, 0.024),
  "languages": (0.003, 0.006, 0.012),
}
_RUNS = {
  f"{name}, DP, rate {rate}, warm-up {warmup:.0%}, betas {b1} and {b2}": (
    CORPORA[name].make_baseline(rate, warmup, b1, b2)
  )
  for name, points in _BASELINES.items()
  for rate, warmup, b1, b2 in points
} | {
  f"{name}, learners, rate {rate}": corpus.make_learners(rate, 0.15)
  for name, corpus in CORPORA.items()
  for rate in _RATES[name]
}

STUDY = BASE._replace(grid={"run": _RUNS}, seeds=1, first_seed=TUNING_SEED)

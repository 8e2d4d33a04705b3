"""Which learning rates suit the base run of the ablations?

A model of 0.27 M parameters trains on 13 tokens per parameter with AdamW, as
eight learners or as one data-parallel ("DP") job. "RDA" is the paper's method,
and "average" the same with the plain average. This seed serves only for tuning.

The ablations take the best of these rates, with one exception: the average
keeps RDA's inner rate, so that only the outer step differs. Learners with Muon
take the rate and the momentum of the data-parallel job, and jobs on fewer than
four machines take the rate of four. The outer momentum of 0.7, other numbers of
learners, other models and other lengths are not tuned.
"""

from ._ablations.runs import INNER_RATE, OUTER_RATE
from ._base_run import METHODS
from ._scaled import TUNING_SEED

_RULES = {"RDA": METHODS.paper, "average": METHODS.average}
_PAIRS = (  # an inner rate, and the outer rates with it
  ("RDA", 0.001, (0.6,)),
  ("RDA", 0.002, (0.42, 0.6, 0.85)),
  ("RDA", 0.004, (0.6, 0.85)),
  ("RDA", 0.008, (0.6,)),
  ("average", 0.002, (0.6, 0.85, 1.2, 1.7)),
  ("average", 0.004, (0.85,)),
)
_MUON = {"inner.name": "muon"}
_LOW_MOMENTUM = _MUON | {"inner.momentum": METHODS.inner.b1}
_INNER_RATES = (
  ("defaults", METHODS.defaults, (0.002, 0.004, 0.008)),
  ("data-parallel", METHODS.data_parallel, (0.004, 0.008, 0.016)),
  ("DP, Muon", METHODS.data_parallel | _MUON, (0.004, 0.008, 0.016, 0.032)),
  ("DP, Muon 0.781", METHODS.data_parallel | _LOW_MOMENTUM, (0.016,)),
  ("DP, 4 of 8 machines", METHODS.make_smaller_job(4), (0.004, 0.008)),
)
_RUNS = {
  f"{rule}, inner {inner}, outer {outer}": _RULES[rule]
  | {INNER_RATE: inner, OUTER_RATE: outer}
  for rule, inner, outers in _PAIRS
  for outer in outers
} | {
  f"{name}, inner {inner}": keys | {INNER_RATE: inner}
  for name, keys, inners in _INNER_RATES
  for inner in inners
}

STUDY = METHODS.study._replace(
  grid={"run": _RUNS}, seeds=1, first_seed=TUNING_SEED
)

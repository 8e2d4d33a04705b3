"""What does a faulty learner cost, and what do the checks cost a sound run?

From round 96 of 288, learner 1 has a fault. *Noise* is added to all its
parameters in every step, and a deviation of 1 is *garbage*. A *wrong value* is
written into the embedding once, and *junk* is random tokens. Each run is
compared with one in which that learner leaves at round 96, and in which learner
0 has the same restart, if any.

The sound runs have four learners, and each is repeated without the checks
(`sync.outlier_factor=0`). All runs begin with a warm-up. In the steered run,
every learner's rate rises thirtyfold at round 96. The run with four languages
reads Django's translations, so install Django first.

The *midway* runs have the default 24 fragments, and their fault begins at round
108, in the middle of an interval.

With one seed, no fault from round 96 ends more than 0.7% above the run without
that learner. Those from round 108 cost up to 1.1%, or 1.4% without a reported
loss. Every fault is named, except the wrong value 3. Only garbage with a
reported loss leads to an exclusion. Junk is merged: it costs 7.6% with two
learners, and 0.5% with eight. The checks change nothing in the sound runs.
"""

from ..study import Study
from . import BEST_RATE, TINY
from ._health_runs import ONSET, ROUNDS, list_claims, list_runs
from ._published import PUBLISHED_RECIPE

STUDY = Study(
  paper="",
  config="experiments/studies/_faulty.py",
  grid={"run": list_runs()},
  claims=list_claims(),
  tokens=(0,),
  first_seed=3,
  defaults={
    **PUBLISHED_RECIPE,
    **TINY,
    **BEST_RATE,
    "options.onset": ONSET,
    "data.sequence_length": 16,
    "sync.num_fragments": 8,
    "stop.rounds": ROUNDS,
    "stop.tokens": 0,
    "inner.clock": "round",
    "inner.warmup": 48,
    "inner.decay": ROUNDS,
    "eval.every_rounds": 0,
    "eval.sequences": 2048,
    "eval.prompt": "",
  },
)

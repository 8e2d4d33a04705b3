"""Which batch and inner learning rate suit each side of the headline?

A model of 20,000 parameters trains on 200 tokens for each, with data-parallel
training or as eight learners with the defaults. The batch is that of all
learners together, in sequences of 32 tokens. This seed serves only for tuning.

The learners do best with a batch of 32 and a rate of 0.008. Data-parallel
training had 14 runs to their 7. Its batches of 16 and 32 end within 0.03% of
each other, and the headline takes 32, with a rate of 0.032, so that each of its
32 slices has a sequence.
"""

from ._scaled import BASE, TUNING_SEED, divide

_RATE = "inner.learning_rate"
_RUNS = {f"8 learners, batch {x}": divide(x, 8) for x in (32, 64)}
_RUNS |= {f"data-parallel, batch {x}": divide(x, 1) for x in (16, 32, 64, 128)}

STUDY = BASE._replace(
  grid={"run": _RUNS, _RATE: (0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128)},
  tuned=_RATE,
  seeds=1,
  first_seed=TUNING_SEED,
)

"""How many restarting learners suit the headline, and which H?

Sixteen learners with H = 12 reach their loss soonest. H = 6 is level with that,
at twice the traffic. Thirty-two learners lose less time to failures, but end at
a higher loss. With H = 24, the elastic job is ahead of both. This seed serves
only for tuning, and cannot resolve differences of a few percent in time.

The model, the tokens and the batch are those of the [ablations](ablations.md).
The learners have the outer step of `recipe=rda`, and a constant H = P. All runs
use AdamW and take steps of one second. Slices fail as `ddiloco goodput`
simulates for 1.2 M chips in 32 slices, during about 95% of the work:

- A learner is killed, and starts again 120 s after its slice is back.
- The data-parallel job "restarting" pauses for that time, but loses no work.
- The data-parallel job "elastic" continues on fewer slices. It trains on half
  the tokens. The tokens that it needs for another loss are interpolated between
  the two jobs, on a logarithmic scale.
"""

from .._runner.settings import STRICT_GUARD
from ._base_run import METHODS, TOKENS
from ._clusters import failing_throughout, restarting_throughout
from ._million import LENGTH, make_linear_decay, make_time_claim
from ._scaled import BATCH, CHIPS, FIXED_STEP, TUNING_SEED, divide

_STEPS = TOKENS / (BATCH * LENGTH)  # of one second each
_POINTS = [(count, h, 0.002) for count in (32, 16) for h in (24, 12, 6)]
_POINTS += [(32, 6, 0.004), (16, 12, 0.004), (16, 6, 0.004)]
_LEARNERS = {
  f"{count} learners, H = {h}, inner {rate}": {
    **divide(BATCH, count),
    **FIXED_STEP,
    **restarting_throughout(_STEPS, count, CHIPS),
    "sync.interval_steps": h,
    "sync.num_fragments": h,
    "inner.learning_rate": rate,
  }
  for count, h, rate in _POINTS
}
_BASELINES = {
  "restarting": METHODS.data_parallel | restarting_throughout(_STEPS, 1, CHIPS),
  "elastic": {
    **METHODS.data_parallel,
    **failing_throughout(_STEPS / 2, 1, 1, CHIPS),
    **make_linear_decay(TOKENS // 2),
    "algorithm": "elastic_data_parallel",
    "more_tokens": -0.5,
  },
}
_CLAIMS = [make_time_claim(x, "elastic", "restarting") for x in _LEARNERS]

STUDY = METHODS.study._replace(
  grid={"run": _LEARNERS | _BASELINES},
  keys={**METHODS.study.keys, **STRICT_GUARD},  # as its published runs had
  claims=_CLAIMS,
  seeds=1,
  first_seed=TUNING_SEED,
)

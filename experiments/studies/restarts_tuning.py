"""How many restarting learners suit the headline, and which H?"""

from .._claims import EqualLossClaim
from . import _base_run as base
from ._clusters import failing_throughout, restarting_throughout
from ._million import LENGTH, make_linear_decay
from ._scaled import BATCH, CHIPS, TUNING_SEED, divide

_STEPS = base.TOKENS / (BATCH * LENGTH)  # of one second each
_POINTS = (16, 24, 0.002), (32, 24, 0.002), (16, 12, 0.002), (32, 12, 0.002)
_LEARNERS = {
  f"{count} learners, H = {h}, inner {rate}": {
    **divide(BATCH, count),
    **restarting_throughout(_STEPS, count, CHIPS),
    "sync.interval_steps": h,
    "sync.num_fragments": h,
    base.INNER_RATE: rate,
  }
  for count, h, rate in _POINTS
}
_BASELINES = {
  "restarting": base.DATA_PARALLEL | restarting_throughout(_STEPS, 1, CHIPS),
  "elastic": {
    **base.DATA_PARALLEL,
    **failing_throughout(_STEPS / 2, 1, 1, CHIPS),
    **make_linear_decay(base.TOKENS // 2),
    "algorithm": "elastic_data_parallel",
    "more_tokens": -0.5,
  },
}
_TEXT = "time to equal loss of {} vs. the elastic job".format
_BOUND = {"over": {"run": "elastic"}, "gap_to": {"run": "restarting"}}

STUDY = base.BASE._replace(
  grid={"run": _LEARNERS | _BASELINES},
  claims=[
    EqualLossClaim(_TEXT(x), {"run": x}, below=0, **_BOUND) for x in _LEARNERS
  ],
  seeds=1,
  first_seed=TUNING_SEED,
)

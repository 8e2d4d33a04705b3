"""Does delayed momentum catch up in longer runs?

These are the runs of [async_momentum](async_momentum.md) at their best learning
rates, with four times the tokens.

It catches up slowly, if at all. Delayed momentum is 7% behind no momentum
instead of 10%, and 4.8% behind plain momentum instead of 5.6%. The synchronous
run with momentum is still behind a run without it. So these runs do not reach
the regime in which momentum helps, for which delayed momentum was designed, and
they say nothing about that regime.
"""

from ..study import loss_over
from . import async_momentum

_OUTER = async_momentum.STUDY.grid["outer"]
_RATES = {
  "synchronous, momentum": 0.7,
  "no momentum": 0.15,
  "momentum": 0.01,
  "delayed momentum": 0.15,
}
_RUNS = {x: _OUTER[x] | {"outer.learning_rate": _RATES[x]} for x in _RATES}

STUDY = async_momentum.STUDY._replace(
  grid={"outer": _RUNS},
  tuned="",
  claims=[  # half of what it is behind at 1 M tokens
    loss_over("outer", "delayed momentum", "momentum", below=2.8),
    loss_over("outer", "delayed momentum", "no momentum", below=5),
  ],
  tokens=(4_000_000,),
  seeds=1,
)

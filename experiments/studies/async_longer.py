"""Does delayed momentum catch up in longer runs?

This study repeats four methods of [async_momentum](async_momentum.md) at their
best outer learning rates, with 4 M tokens instead of 1 M. Each bound is half of
the deficit at 1 M tokens.

Delayed momentum catches up slowly, if at all. Its loss is 7% higher than
without momentum (10% at 1 M tokens), and 4.8% higher than with plain momentum
(5.6% at 1 M tokens).

Synchronous training with momentum still ends behind asynchronous training
without it. Delayed momentum was designed for runs in which momentum helps, and
these runs say nothing about that case.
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

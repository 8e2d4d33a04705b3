"""Does delayed momentum catch up in longer runs?

The runs of async_momentum at their best rates, with four times the tokens.

Slowly, if at all: it is 7% behind no momentum instead of 10%, and 4.8% behind
plain momentum instead of 5.6%. Even now the synchronous run with momentum is
behind one without. So these runs do not reach the case that delayed momentum
was made for, in which momentum helps; that it is right there is not shown.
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

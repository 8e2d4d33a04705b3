"""Does outer momentum work when learners are merged one at a time?

Each of eight learners applies its outer gradient, measured from the last
version that it saw. Nesterov momentum is then applied eight times as often as
in synchronous training. Delayed momentum is refreshed only at every eighth
merge. Each variant uses its best learning rate.

Plain momentum diverges at the synchronous learning rate, and is best at one
that is 70 times smaller. Unlike in that paper, delayed momentum of 0.9 is worse
still. No form of momentum helps in these 41 intervals from scratch, not even in
synchronous training; that paper starts from a trained model. Longer runs change
little ([async_longer](async_longer.md)).
"""

from ..study import Study, loss_over
from . import TINY

_ASYNC = {"variant": "async_local_sgd"}
_NESTEROV = {"outer.momentum": 0.9}
_DELAYED = {"outer.name": "delayed_nesterov", "outer.momentum_delay": 8}

STUDY = Study(
  paper="Asynchronous Local-SGD (2401.09135)",
  config="experiments/quickstart/config.py",
  grid={
    "outer": {
      "synchronous, momentum": {"variant": "diloco"} | _NESTEROV,
      "no momentum": _ASYNC,
      "momentum": _ASYNC | _NESTEROV,
      "delayed momentum": _ASYNC | _NESTEROV | _DELAYED,
      "delayed, 0.3": _ASYNC | _DELAYED | {"outer.momentum": 0.3},
    },
    "outer.learning_rate": (0.003, 0.01, 0.03, 0.15, 0.3, 0.7, 1.5),
  },
  tuned="outer.learning_rate",
  keys=TINY | {"learners.count": 8, "sync.interval_steps": 12},
  baseline={"outer": "synchronous, momentum"},
  claims=[
    loss_over("outer", "momentum", "synchronous, momentum", above=0),
    loss_over("outer", "delayed momentum", "momentum", below=0),
    loss_over("outer", "delayed momentum", "no momentum", below=0),
    loss_over("outer", "delayed, 0.3", "no momentum", below=0),
  ],
)

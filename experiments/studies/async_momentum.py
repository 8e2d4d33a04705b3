"""Does momentum survive learners that are merged one at a time?

Each of the eight adds its outer gradient from whatever it last saw. Nesterov's
momentum then pushes eight times where one synchronous learner's would push
once; delayed, it is refreshed with every eighth merge. Each has its best rate.

Plain momentum diverges at the synchronous rate, and is best at one 70 times
smaller. Unlike in that paper, delayed momentum of 0.9 is worse still. In these
41 intervals from scratch no momentum helps, not even the synchronous one;
that paper starts from a trained model. Longer runs change little
(async_longer).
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

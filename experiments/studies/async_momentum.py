"""Does outer momentum work when learners are merged one at a time?

In the asynchronous ("async") runs, the syncer applies the outer gradients of
eight learners one at a time. Each is measured from the last version that its
learner saw. Nesterov momentum is therefore updated eight times as often as in
synchronous DiLoCo. Delayed momentum is updated only at every eighth merge. The
momentum is 0.9 unless a run's name says otherwise, and the claims compare each
method at its best outer learning rate.

Plain momentum diverges at the best synchronous learning rate, and works best at
one that is 70 times smaller. The Asynchronous Local-SGD paper finds that
delayed momentum solves this problem. Here, delayed momentum of 0.9 is worse
than plain momentum, and no method beats asynchronous training without momentum.

These runs train from scratch for only 41 sync intervals, whereas that paper
starts from a pretrained model. Four times as many tokens change little
([async_longer](async_longer.md)).
"""

from ..study import Study, loss_over
from . import TINY

_ASYNC = {"variant": "async_local_sgd"}
_NESTEROV = {"outer.momentum": 0.9}
_DELAYED = {"outer.name": "delayed_nesterov", "outer.momentum_delay": 8}

STUDY = Study(
  paper="Asynchronous Local-SGD (arXiv 2401.09135)",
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

"""Does it help to rotate stale outer gradients towards the momentum?

This follows HeLoCo (arXiv 2606.00271), with our own constants and without its
look-ahead start. It uses the runs of [async_momentum](async_momentum.md), in
which outer gradients are stale.

It reduces the harm of learning rates that are too high, and changes nothing at
the best one. ddiloco therefore does not include it, and the command checks out
a commit that does.
"""

from ..study import loss_over
from . import async_momentum

_GRID = async_momentum.STUDY.grid
_PLAIN = _GRID["outer"]["momentum"]
_TURNED = _PLAIN | {"outer.name": "experiments.heloco:make"}

STUDY = async_momentum.STUDY._replace(
  paper="Left open",
  grid=_GRID | {"outer": {"momentum": _PLAIN, "HeLoCo": _TURNED}},
  baseline={"outer": "momentum"},
  claims=[loss_over("outer", "HeLoCo", "momentum", below=-1)],
  commit="5434414",
)

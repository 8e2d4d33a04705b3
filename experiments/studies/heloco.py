"""Does it help to rotate stale outer gradients towards the momentum?

This idea follows HeLoCo (arXiv 2606.00271), with our own constants and without
its look-ahead start. The baseline is the asynchronous run with plain momentum
from [async_momentum](async_momentum.md), whose outer gradients are stale.

The rotation changes nothing at the best outer learning rate. It lowers the loss
at rates that are too high, but those runs remain far behind. ddiloco therefore
does not include it, and the command checks out a commit that does.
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

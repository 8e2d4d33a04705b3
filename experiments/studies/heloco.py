"""Do stale outer gradients do better if they are turned towards the momentum?

After HeLoCo (arXiv 2606.00271), without its look-ahead start and with constants
of our own, where outer gradients are stale: in the runs of async_momentum.

It makes rates that are too high less bad, and changes nothing at the best one.
So it is deleted.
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

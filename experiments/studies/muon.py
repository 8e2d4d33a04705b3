"""Is Muon a better inner optimizer than AdamW for many learners?

The claims compare each optimizer at its best learning rate. Muon lowers the
loss by about 2%, both in data-parallel training and with 16 learners. So it
hardly narrows the gap between the two methods, which is 14.6% with AdamW and
14.1% with Muon.

Set `inner.name=muon` to use it. The default is AdamW, as in the paper.
"""

from ..study import Study, loss_over
from . import KINDS, TINY, split

_KINDS = {"data-parallel": KINDS["data-parallel"], "sixteen": split(16)}

STUDY = Study(
  paper="Left open",
  grid={
    "inner.name": ("adamw", "muon"),
    "kind": _KINDS,
    "inner.learning_rate": (4e-3, 8e-3, 1.6e-2, 3.2e-2, 6.4e-2, 0.128),
  },
  tuned="inner.learning_rate",
  keys=TINY,
  baseline={"kind": "data-parallel"},
  claims=[
    loss_over("inner.name", "muon", "adamw", {"kind": kind}, below=0)
    for kind in _KINDS
  ],
)

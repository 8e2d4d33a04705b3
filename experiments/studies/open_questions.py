"""Do settings that the paper leaves open help 8 or 16 learners?

Each variant changes one key. A batch that is M times smaller has M times the
gradient variance. With b2 = 0.95^(1/M), Adam's second moment averages over as
many tokens as in data-parallel training.

That b2 gains 0.7% with 8 learners, 0.8% with 16, and nothing measurable with
one. So set `inner.b2` this way for many learners. RDA by row
(`merge.rda_scope`) gains 0.9% with 16. Neither closes a tenth of the gap, so
neither is the default. See also [muon](muon.md), [trials](trials.md) and
[heloco](heloco.md).
"""

from ..study import Study, loss_over
from . import BEST_RATE, KINDS, TINY, split

_IDEAS = "quorum of all who live", "RDA by row", "b2 by M"
_RUNS = {
  f"{count}, {name}": split(count) | keys
  for count in (8, 16)
  for name, keys in {
    "as it is": {},
    _IDEAS[0]: {"sync.quorum_min": -1},
    _IDEAS[1]: {"merge.rda_scope": "row"},
    _IDEAS[2]: {"inner.b2": round(0.95 ** (1 / count), 3)},
  }.items()
}
_ALONE = KINDS["data-parallel"]
_RUNS |= {"alone": _ALONE, "alone, b2 of 8": _ALONE | {"inner.b2": 0.994}}

STUDY = Study(
  paper="Left open",
  grid={"M": _RUNS},
  keys=TINY | BEST_RATE,
  baseline={"M": "alone"},
  claims=[
    loss_over("M", f"{count}, {idea}", f"{count}, as it is", below=0)
    for idea in _IDEAS
    for count in (8, 16)
  ],
)

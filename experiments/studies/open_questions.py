"""Does what the paper leaves open help 8 or 16 learners?

Each is one key away from the run as it is. A batch M times smaller is M times
as noisy: Adam's mean squares reach as many tokens back with b2 = 0.95^(1/M).

That b2 gains 0.7 and 0.8%, and one learner alone nothing that shows: with many
learners, set `inner.b2` so. RDA by row gains 0.9% with 16 (`merge.rda_scope`).
Neither closes a tenth of the gap, so the defaults stay the paper's. Muon is in
muon; further ideas are in trials and heloco.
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

"""Do settings that the paper leaves open help 8 or 16 learners?

Each run changes one setting:

- *quorum of all live learners*: a round waits for every learner that is alive,
  instead of for one learner and the grace window.
- *RDA per row*: RDA treats each row of a tensor as a vector
  (`merge.rda_scope=row`), instead of the whole tensor.
- *scaled b2*: Adam's b2 is 0.95^(1/M). Each learner's batch is M times smaller
  than the data-parallel batch, and its second moment then averages over the
  same number of tokens.

The quorum has no measurable effect. RDA per row lowers the loss by 0.9% with 16
learners, and is within noise with 8. The scaled b2 lowers it by 0.7% with 8
learners and 0.8% with 16, and has no measurable effect on data-parallel
training. No setting closes a tenth of the gap. [The
recipe](../../docs/how-to/settings.md#the-recipe) chooses its own b2.

See also [muon](muon.md), [trials](trials.md) and [heloco](heloco.md).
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

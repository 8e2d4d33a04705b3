"""Does what the paper leaves open help eight learners?

Each is one key away from the run as it is. Muon is compared with data-parallel
training that has it, too; its rate is AdamW's, and was not tuned.

Longer mean squares (`inner.b2`) and RDA by row help, and are options. But b2
helps data-parallel training nearly as much (1.0%, and eight learners 1.4%): so
no rule makes it follow the number of learners.
"""

from experiments.studies import DECOUPLED, TINY
from experiments.study import Study, loss_over

_AS_IT_IS, _MUON = "as it is", {"inner.name": "muon"}
_LONGER, _ALONE = {"inner.b2": 0.994}, {"variant": "data_parallel"}
_EIGHT = DECOUPLED | {"learners.count": 8}

STUDY = Study(
  paper="Left open",
  grid={
    "what": {
      _AS_IT_IS: _EIGHT,
      "quorum of all who live": _EIGHT | {"sync.quorum_min": -1},
      "RDA by row": _EIGHT | {"merge.rda_scope": "row"},
      # An eighth of the batch is eight times as noisy.
      "longer mean squares": _EIGHT | _LONGER,
      "Muon": _EIGHT | _MUON,
      "Muon, data-parallel": _MUON | _ALONE,
      "data-parallel": _ALONE,
      "longer mean squares, data-parallel": _ALONE | _LONGER,
    },
  },
  keys=TINY,
  baseline={"what": _AS_IT_IS},
  claims=[
    loss_over("what", what, _AS_IT_IS, below=0)
    for what in ("quorum of all who live", "RDA by row", "longer mean squares")
  ]
  + [
    loss_over("what", what, f"{what}, data-parallel", below=5)
    for what in ("Muon", "longer mean squares")
  ],
)

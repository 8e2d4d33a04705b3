"""Why are four learners behind data-parallel training?

With 0.1 M parameters and 2 M tokens, four learners end 2.9% behind. The runs
test four possible causes: the outer optimizer, the sync interval H, the steps
that commits overwrite, and the inner optimizer. In the "no overlap" runs,
learners wait for each commit, so no step is overwritten. All runs have four
learners unless their name says "data-parallel".

Adam's b1 matters most. With b1 = 0.6 for both methods, the gap falls to 1.2%.
That change does not help the larger model of [tuning](tuning.md). Removing the
overlap lowers the gap to 2.1%, and more outer momentum widens it.

The runs with outer momentum 0.8 have an outer learning rate of 0.4. It is 0.7
with the plain average, and 0.3 with H = 6.
"""

from ..study import Study, loss_over
from . import DECOUPLED, TINY

_ALONE = {"variant": "data_parallel"}
_WAITING = {"sync.wait": "exact", "sync.quorum_min": 0, "sync.overlap_steps": 0}
_HEAVY = {"outer.momentum": 0.8}
_OFTEN = _HEAVY | {"sync.interval_steps": 6, "sync.num_fragments": 6}
_OFTEN |= {"outer.learning_rate": 0.3}
_RUNS = {
  "data-parallel": _ALONE,
  "as it is": DECOUPLED,
  "outer momentum 0.8": _HEAVY,
  "… and average": DECOUPLED | _HEAVY | {"merge.rule": "average"},
  "… and H = 6": _OFTEN,
  "… and H = 6, no step lost": _OFTEN | _WAITING,
  "no step lost": DECOUPLED | _WAITING,
  "b1 = 0.3": DECOUPLED | {"inner.b1": 0.3},
  "b1 = 0.6": DECOUPLED | {"inner.b1": 0.6},
  "b1 = 0.6, data-parallel": _ALONE | {"inner.b1": 0.6},
  "Muon": DECOUPLED | {"inner.name": "muon"},
  "Muon, data-parallel": _ALONE | {"inner.name": "muon"},
}

STUDY = Study(
  paper="Table 14",
  grid={"what": _RUNS},
  keys=TINY,
  baseline={"what": "data-parallel"},
  claims=[
    loss_over("what", what, f"{what}, data-parallel", below=1)
    for what in ("b1 = 0.6", "Muon")
  ],
  tokens=(2_000_000,),
  seeds=1,
)

"""Which method is better under hardware failures, in the same time?

Eight learners have four slices each. They lose slices as `ddiloco goodput`
simulates for clusters of increasing size, and continue with smaller batches
until the slices return. The baseline is one elastic data-parallel job on all 32
slices, with its best learning rate and betas. Each run has 500 simulated
seconds, and trains on as many tokens as it can.
"""

from ..study import loss_over
from ._clusters import failing, failing_for  # noqa: F401 - a released name
from ._recipe import DATA_PARALLEL, NO_RECIPE, TINY_STUDY

_SECONDS = 500
_CHIPS = 0, 1_200_000, 2_400_000
_ELASTIC = DATA_PARALLEL | {"algorithm": "elastic_data_parallel"}
_KINDS = {"decoupled": {"learners.count": 8}, "elastic": _ELASTIC}


def _timed(kind: str, chips: int) -> dict[str, object]:
  learners = 8 if kind == "decoupled" else 1
  return {**_KINDS[kind], **failing_for(_SECONDS, learners, chips)}


_RUNS = {f"{x}, {n:,} chips": _timed(x, n) for x in _KINDS for n in _CHIPS}
_PLAIN = "no recipe, 1,200,000 chips"
_RUNS[_PLAIN] = _timed("decoupled", 1_200_000) | NO_RECIPE
_CLAIMS = [
  loss_over("run", f"decoupled, {n:,} chips", f"elastic, {n:,} chips", below=0)
  for n in _CHIPS
]
_CLAIMS += [loss_over("run", "decoupled, 1,200,000 chips", _PLAIN, below=0)]

STUDY = TINY_STUDY._replace(
  paper="Table 2, Figure 5",
  grid={"run": _RUNS},
  baseline={"run": "elastic, 0 chips"},
  claims=_CLAIMS,
)

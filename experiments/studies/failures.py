"""Which method is better under hardware failures, in the same time?

Eight learners have four slices each. They lose slices as `ddiloco goodput`
simulates for clusters of increasing size, and continue with smaller batches
until the slices return. The baseline is one elastic data-parallel job on all 32
slices. Each run has 500 simulated seconds, and trains on as many tokens as it
can. Each seed has its own failures.

Without failures, data-parallel training is better. With 1,200,000 chips or
more, the learners train on 1.6 to 1.8 times as many tokens, and their mean loss
is lower, but that difference is within the noise of three seeds. They need the
[recipe](../../docs/how-to/settings.md#the-recipe) for this: without it, they
are behind even with these failures, in equal time and
[at equal tokens](failures_equal_tokens.md).

Both methods use the inner learning rate that is best for data-parallel training
with 1 M tokens, and the baseline has its best betas for that budget. Neither
was tuned again for the smaller budgets that failures leave.
"""

from ..study import loss_over
from ._clusters import failing, failing_for  # noqa: F401 - a released name
from ._recipe import DATA_PARALLEL, NO_RECIPE, OVERWRITING, TINY_STUDY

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
  keys=OVERWRITING,
  baseline={"run": "elastic, 0 chips"},
  claims=_CLAIMS,
)

"""Do hardware failures cost time, but no quality?

Eight learners with the paper's method, and one elastic data-parallel job, train
on equal tokens. They lose slices as `ddiloco goodput` simulates for clusters of
two sizes, and each seed has its own failures. Slices fail only for as long as a
run would take without failures, which favours the slower runs.

As in the paper, failures cost the learners no quality, and less time than they
cost the elastic job. But at this size, eight learners are 8% behind it even
without failures.

These runs are short. [table_2](table_2.md) has the paper's tokens for each
parameter.
"""

from ..study import Study, loss_over
from ._paper import BASE, QUICK_TOKENS, TOKENS, make_failing

_CHIPS = {"no failures": 0, "150,000 chips": 150_000, "1.2 M chips": 1_200_000}
_KINDS = {"elastic": 1, "8 learners": 8}
_SOUND, _FAILING = "8 learners, no failures", "8 learners, 1.2 M chips"


def _build(tokens: int) -> Study:
  runs = {
    f"{kind}, {size}": make_failing(tokens, count, chips)
    for kind, count in _KINDS.items()
    for size, chips in _CHIPS.items()
  }
  sooner = loss_over("run", _FAILING, "elastic, 1.2 M chips", below=0)
  return BASE._replace(
    paper="Table 2, Figure 5",
    grid={"run": runs},
    tokens=(tokens,),
    baseline={"run": "elastic, no failures"},
    claims=[
      loss_over("run", "8 learners, 150,000 chips", _SOUND, below=1),
      loss_over("run", _FAILING, _SOUND, below=1),
      sooner.about("virtual_s", "time"),
      loss_over("run", _SOUND, "elastic, no failures", below=1),
    ],
  )


STUDY, QUICK = _build(TOKENS), _build(QUICK_TOKENS)

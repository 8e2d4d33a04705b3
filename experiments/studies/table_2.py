"""Does the paper's method match data-parallel training in a long run?

The model, the failures and the data-parallel runs are those of the
[headline](headline.md). The eight learners use the paper's method, with a
[tuned outer step](outer_tuning.md). No data repeats. Only [the short
runs](paper_failures.md) also have the paper's cluster of 150,000 chips.

The learners end 1.85% behind data-parallel training, against 8% in the short
runs. As in the paper, the failures cost no quality, and much less time than
they cost the elastic job. The learners' inner learning rate was not tuned for
this method, while the baseline's was.
"""

from ..study import Study, loss_over
from . import _scaled
from ._paper import QUICK_TOKENS
from ._scaled import DATA_PARALLEL, ELASTIC, FAILING, SOUND


def _build(tokens: int) -> Study:
  return _scaled.BASE._replace(
    paper="Table 2, Figure 5",
    grid={"run": _scaled.make_comparison(tokens, _scaled.LONG_PAPER)},
    tokens=(tokens,),
    baseline={"run": DATA_PARALLEL},
    claims=[
      loss_over("run", FAILING, DATA_PARALLEL, below=1),
      loss_over("run", FAILING, SOUND, below=1),
      loss_over("run", FAILING, ELASTIC, below=0).about("virtual_s", "time"),
      loss_over("run", SOUND, DATA_PARALLEL, below=1),
    ],
  )


STUDY, QUICK = _build(_scaled.TOKENS), _build(QUICK_TOKENS)

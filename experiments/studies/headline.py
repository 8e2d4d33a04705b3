"""Do eight learners on failing hardware match tuned data-parallel training?

The learners have ddiloco's defaults, with H = 24 and tau = 2. As in the paper's
Table 2, the model trains on 200 tokens for each parameter, but it has only
20,000 parameters. No data repeats. [Each side's batch and inner learning
rate](headline_tuning.md) were chosen on another seed. The runs with 2, 4 and 16
learners take the values of 8.

Runs with failures lose slices as `ddiloco goodput` simulates for 1.2 M chips in
32 slices, until about 95% of their work is done. That failure model was fitted
to the paper's Table 1. All runs have the same hardware, so a step's time is
proportional to its batch. Data-parallel training pays nothing to synchronize.
"""

from ..study import Study, loss_over
from . import _scaled
from ._paper import QUICK_TOKENS
from ._scaled import CHIPS, DATA_PARALLEL, ELASTIC, FAILING, SOUND

_BOUNDS = {2: 1, 4: 1, 16: 2}
_LABEL = "{} learners with failures".format


def _build(tokens: int) -> Study:
  runs = _scaled.make_comparison(tokens, {})
  runs |= {_LABEL(n): _scaled.make_cluster(tokens, n, CHIPS) for n in _BOUNDS}
  return _scaled.BASE._replace(
    paper="Tables 2 and 11",
    grid={"run": runs},
    tokens=(tokens,),
    baseline={"run": DATA_PARALLEL},
    claims=[
      loss_over("run", FAILING, DATA_PARALLEL, below=1),
      loss_over("run", FAILING, ELASTIC, below=0).about("virtual_s", "time"),
      loss_over("run", SOUND, DATA_PARALLEL, below=1),
      *(
        loss_over("run", _LABEL(count), DATA_PARALLEL, below=bound)
        for count, bound in _BOUNDS.items()
      ),
    ],
  )


STUDY, QUICK = _build(_scaled.TOKENS), _build(QUICK_TOKENS)

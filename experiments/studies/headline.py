"""Do eight learners on failing hardware match tuned data-parallel training?

The learners use the recipe and int4, with H = 24 and tau = 2. As in the paper's
Table 2, the model trains on 200 tokens for each parameter, but it has only
20,000 parameters. No data repeats. [Each side's batch and inner learning
rate](headline_tuning.md) were chosen on another seed. [Another
study](headline_learners.md) has 2, 4 and 16 learners.

Runs with failures lose slices as `ddiloco goodput` simulates for 1.2 M chips in
32 slices, for all but about the last 5% of their work. That failure model was
fitted to the paper's Table 1. All runs have the same hardware and batch.
Data-parallel training pays nothing to synchronize.

With failures, the learners take 32% less time than the elastic job. They end
1.1% above data-parallel training, and so narrowly miss the target of 1%; the
seeds give 1.6%, 0.4% and 1.3%. The failures are not the cause, because the gap
is as large without them. It also remains [without
compression](headline_gap.md).

On another processor, the first seed has the same rounds, but its losses differ
by up to 0.3%, probably through rounding. Its gap is then 2.2% instead of 1.6%.

The times are for equal tokens. At equal loss the gain is smaller: in the
figure, the elastic job passes the learners' final loss soon after they end.
"""

from ..study import Study, loss_over
from . import _scaled
from ._paper import QUICK_TOKENS
from ._scaled import DATA_PARALLEL, ELASTIC, FAILING, SOUND


def _build(tokens: int) -> Study:
  tuned: _scaled.Keys = {"inner.learning_rate": _scaled.HEADLINE_RATE}
  return _scaled.BASE._replace(
    paper="Table 2",
    grid={"run": _scaled.make_comparison(tokens, tuned)},
    tokens=(tokens,),
    baseline={"run": DATA_PARALLEL},
    claims=[
      loss_over("run", FAILING, DATA_PARALLEL, below=1),
      loss_over("run", FAILING, ELASTIC, below=0).about("virtual_s", "time"),
      loss_over("run", SOUND, DATA_PARALLEL, below=1),
    ],
  )


STUDY, QUICK = _build(_scaled.TOKENS), _build(QUICK_TOKENS)

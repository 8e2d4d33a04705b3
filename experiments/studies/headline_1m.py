"""Do eight learners match data-parallel training at 1 M parameters?

With H = 12 they do, within 0.5%. With H = 24, each seed ends within 1%, but the
confidence interval reaches 1.1%. They reach their loss sooner than an elastic
job. All runs use AdamW and float32, and only the learners have a spectral step.

The model trains on 20 tokens for each parameter, which is 1.8 passes over the
speeches. The learners have this release's defaults and the recipe. They lose
slices as `ddiloco goodput` simulates for 1.2 M chips in 32 slices, for all but
about the last 5% of their work. That failure model was fitted to the paper's
Table 1. The baseline has no failures, and pays nothing to synchronize.

This is the paper's elastic model, in which a learner continues on fewer slices.
A live learner cannot do that, and restarts instead.

Both sides decay their learning rate linearly. Their rates and batch come from
the study `headline_1m_tuning`, which has half the width, another seed and the
same grid on both sides. Its best rates are halved here, and its batch is
doubled; that transfer was not tested. A run takes about an hour of one core.

The elastic job has the same failure rate and about the learners' time, in which
it trains on two thirds of the tokens. Its schedule ends there. We assume that
it would reach the baseline's loss with all tokens. Its time to the learners'
loss is interpolated between these two runs, on a logarithmic scale.

The restarting runs have the failures and the best settings of
[restarts_tuning](restarts_tuning.md). The restarting job only pauses, which
does not change its loss, so only its time is simulated. These two runs have no
published results yet.

The other runs were made with 0.6.0; shortened to at most 300,000 tokens, three
of them have exactly the same loss with 0.7.0. The goodput of the elastic runs
is calculated from their tokens and time.
"""

from ..study import Study
from ._headline import CLAIMS, RUNS
from ._million import BASE, WIDTH, count_tokens, make_model
from ._scaled import DATA_PARALLEL

STUDY: Study = BASE._replace(
  paper="Table 2",
  grid={"run": RUNS},
  keys=make_model(WIDTH),
  tokens=(count_tokens(WIDTH),),
  first_seed=31,
  baseline={"run": DATA_PARALLEL},
  claims=CLAIMS,
)

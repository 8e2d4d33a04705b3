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
[a study at half the width](headline_1m_tuning.md), on another seed. A run takes
about an hour of one core; [the small headline](headline.md) takes minutes.

The elastic job has the same failure rate and about the learners' time, in which
it trains on two thirds of the tokens. Its schedule ends there. We assume that
it would reach the baseline's loss with all tokens, as [the small
model](headline.md) does. Its time to the learners' loss is interpolated between
these two runs, on a logarithmic scale. The learners need 25% less time if their
gap to the baseline is at most 29% of the elastic job's.
"""

from .._claims import EqualLossClaim
from ..study import Claim, Study, loss_over
from ._million import BASE, WIDTH, count_tokens, make_model, make_run
from ._scaled import DATA_PARALLEL

_H_24, _H_12 = "8 learners, H = 24", "8 learners, H = 12"
_ELASTIC = "elastic data-parallel"
_SHORT, _FULL = {"run": _ELASTIC}, {"run": DATA_PARALLEL}
_RUNS = {
  _H_24: make_run(8, fails=True),
  DATA_PARALLEL: make_run(1, fails=False),
  _H_12: make_run(8, fails=True)
  | {"sync.interval_steps": 12, "sync.num_fragments": 12},
  _ELASTIC: make_run(1, fails=True, share=2 / 3)
  | {"algorithm": "elastic_data_parallel"},
}

STUDY: Study = BASE._replace(
  paper="Table 2",
  grid={"run": _RUNS},
  keys=make_model(WIDTH),
  tokens=(count_tokens(WIDTH),),
  first_seed=31,
  baseline=_FULL,
  claims=[
    loss_over("run", _H_24, DATA_PARALLEL, below=1),
    loss_over("run", _H_12, DATA_PARALLEL, below=0.5),
    *(
      kind(text.format(x), {"run": x}, _SHORT, below=bound, gap_to=_FULL)
      for kind, text, bound in (
        (Claim, "gap of {}, as a share of the elastic job's", 29),
        (EqualLossClaim, "time to equal loss of {} vs. the elastic job", 0),
      )
      for x in (_H_24, _H_12)
    ),
  ],
)

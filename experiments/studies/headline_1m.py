"""How much time do chip failures cost at 1 M parameters?

Sixteen learners that restart after each failure match the loss of data-parallel
training, in about a sixth of the time of a job that restarts too. Their lead
over an elastic job is within the noise. All runs use float32 and AdamW.
[Muon](ablations.md) is a stronger baseline for a smaller model.

The learners have a constant H and the outer step of `recipe=rda`, which
includes the spectral step. The default step has not been measured at this size.

The model trains on 20 tokens for each parameter, which is 1.8 passes over the
speeches. Slices fail as `ddiloco goodput` simulates for 1.2 M chips in 32
slices, during about 95% of the work. That failure model was fitted to the
paper's Table 1. No data-parallel job pays to synchronize.

- **Restarting learners** are killed, and start again 120 s after their slice is
  back. They have [a tuned number and H](restarts_tuning.md).
- **The restarting job** pauses for as long, and loses no work. So it has the
  loss of "data-parallel", which has no failures, and only its time is measured.
- **Elastic learners** continue on fewer slices. That is the paper's model, and
  a live learner cannot do it.
- **The elastic job** does the same. It has about their time, so its schedule
  ends after two thirds of the tokens. We assume that all tokens would give it
  the loss of "data-parallel". The tokens that a job needs for another loss
  follow the line through these two runs, on a logarithmic scale.

Both sides decay their learning rate linearly. Their rates and batch come from
a search, which is not shipped, with half the width, another seed and the
same grid on both sides. Its best rates are halved here, and its batch is
doubled; that transfer was not tested. A run takes up to 90 minutes of one core.

The goodput of the elastic runs is calculated from their tokens and time.
"""

from ..study import Study
from ._headline import CLAIMS, FIRST_SEED, RUNS
from ._million import BASE, WIDTH, count_tokens, make_model
from ._scaled import DATA_PARALLEL

STUDY: Study = BASE._replace(
  paper="Table 2",
  grid={"run": RUNS},
  keys=make_model(WIDTH),
  tokens=(count_tokens(WIDTH),),
  first_seed=FIRST_SEED,
  baseline={"run": DATA_PARALLEL},
  claims=CLAIMS,
)

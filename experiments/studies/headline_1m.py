"""How much time do chip failures cost at 1 M parameters?

The model trains with AdamW in float32 on 20 tokens for each parameter, which is
1.8 passes over the speeches. Slices fail as `ddiloco goodput` simulates for
1.2 M chips in 32 slices, during about 95% of the work. That failure model was
fitted to the paper's Table 1. No data-parallel job pays to synchronize.

- **The learners** have ddiloco's defaults. A failure kills one, and it starts
  again 120 s after its slice is back.
- **The restarting job** pauses for as long, and loses no work. So it has the
  loss of "data-parallel", which has no failures. Only its first seed trains,
  and the others simulate only its time.
- **The elastic job** continues on fewer slices. Its schedule ends after two
  thirds of the tokens. We assume that all tokens would give it the loss of
  "data-parallel". The tokens that a job needs for another loss follow the line
  through these two runs, on a logarithmic scale.

Both sides decay their learning rate linearly. Their rates and batch come from
a search, which is not shipped, with half the width and another seed. Its best
rates are halved here, and its batch is doubled; that transfer was not tested.
The learners' rate and number were chosen with the outer step of `recipe=rda`,
on other seeds. A run takes about 45 minutes of one core.

Findings:

Sixteen learners that restart after each failure reach their loss in a fifth of
the time of a job that restarts too. On equal tokens, they end 0.5% above
data-parallel training, which is within the noise. So is their lead over an
elastic job. [Muon](ablations.md) is a stronger baseline for a smaller model.

Today's code repeats the first seeds of "data-parallel" and of the elastic job
within 0.04%.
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

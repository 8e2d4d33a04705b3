"""What does my own script gain?

Each seed draws a script from `experiments/studies/_own_script`: a model of up
to 23,000 parameters, an optimizer and a schedule, and a length of 3 to 500
merges. It also draws 1 to 8 learners, speeds that differ up to threefold, a
failure, and store requests of up to three steps. The outer step was tuned on
other seeds of the same generator, and on a transformer.

- **alone** is the script without ddiloco, on a sample of all learners' data,
  for as many steps as the fastest learner. Its learning rate is tuned to a
  factor of two, on other batches. All arms use that rate.
- **data-parallel** takes the same steps on all of the learners' batches. The
  *gain* is how far that lowers the held-out loss.
- **joined** has the defaults of `ddiloco.join`, except for 4 fragments instead
  of 24. It runs in simulated time, and the guard treats its learners as loops.

Each loss is divided by that of the script alone. Scripts with non-IID data,
such as a different alphabet for each learner, are a group of their own, from
seeds that no tuning has used. The **seven hard scripts** have non-IID data too,
and the merge's weights were tuned on them.

The last seed has the shipped LoRA example on SmolLM2-135M-Instruct, which needs
the extra `torch`. Two live learners take about 100 steps each. The references
are the same `Trainer` alone and with twice the batch.

Findings:

**With IID data, none of the 33 scripts with several learners ends more than
0.2% worse than alone.** The median is 7% better. A share of the gain is no
share of the machines; [the ablations](ablations.md#machines) count those.

**With non-IID data, 42 scripts end 7.2% above data-parallel training on
average**, which misses the bound of 3%. The median is 2.0%. One script with an
unstable GRPO loss ends 126% above, and without it the mean is 4.3%. The scripts
are 5% better than alone on average, but 13 are over 2% worse, by up to 13%.

A lone simulated learner ends within 0.1% of its script, and a live one returns
[its script's own bits](../../docs/reference/join.md). Avoid a learning rate
that is barely stable, because the outer step can turn it into a loss spike.
With LoRA, the learners end 0.6% below the `Trainer` alone, and 0.2% below the
one with twice the batch.
"""

from ..study import Study
from ._own_script import arms, claims

STUDY = Study(
  paper="",
  grid={"scripts": arms.GROUPS, "arm": arms.ARMS},
  live="experiments.studies._own_script.arms",
  seeds=len(arms.SEEDS),
  first_seed=arms.SEEDS[0],
  claims=[
    claims.bound_loss(arms.ONE, 0.3),
    claims.bound_loss(arms.FEW, 2),
    claims.bound_mean(arms.FEW, -7),
    claims.bound_gain(arms.FEW, 75),
    claims.bound_loss(arms.MANY, 2),
    claims.bound_mean(arms.MANY, -13.9),
    claims.bound_gain(arms.MANY, 90),
    claims.bound_mean(arms.UNLIKE, 3, arms.PARALLEL),
    claims.bound_loss(arms.UNLIKE, 2),
    claims.bound_loss(arms.UNLIKE, 2, arms.OWN_DATA),
    claims.bound_mean(arms.HARD, 0),
    claims.bound_loss(arms.HARD, 10),
    claims.bound_gain(arms.LORA, 75),
  ],
)

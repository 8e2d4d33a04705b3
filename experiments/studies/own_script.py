"""What does my own script gain?

Each seed draws a script from `experiments/_own_script`: a model of up to 23,000
parameters, an optimizer and a schedule, and a length of 3 to 500 merges. It
also draws 1 to 8 learners, speeds that differ up to threefold, a failure, and
store requests of up to three steps. The outer step was tuned on other seeds of
the same generator, and on a transformer. These seeds were not new, though: they
had shown the faults of the previous step and guard.

- **alone** is the script without ddiloco, on a sample of all learners' data,
  for as many steps as the fastest learner. Its learning rate is tuned to a
  factor of two, on other batches. All arms use that rate.
- **data-parallel** takes the same steps on all of the learners' batches. The
  *gain* is how far that lowers the held-out loss.
- **joined** has the defaults of `ddiloco.join`, except for 4 fragments instead
  of 24 and a constant H. It runs in simulated time, and the guard treats its
  learners as loops.

Each loss is divided by that of the script alone. Scripts whose learners read
unlike data, such as different alphabets, are a group of their own.

**With like data, one of the 35 scripts with several learners ends over 2% worse
than alone.** It is 10% worse, and data-parallel training is 6% worse there too.
The median is 4% better than alone. It gets all of the gain near the store, and
69% with requests of one or three steps. A share of the gain is no share of the
machines; [the ablations](ablations.md#machines) count those.

**With unlike data, seven of the 15 are 4 to 69% worse.** The two worst have
only six merges. None is more than 0.2% worse than a script that reads only one
learner's data.

One learner differs from its script by rounding, and by int4's error in the last
merge. A high learning rate amplifies that: changing the last bits of the rate
moves one script alone by 7%. Avoid a rate that is barely stable, because the
outer step can turn it into a spike of the loss.

The study ends with the shipped LoRA example on SmolLM2-135M-Instruct, which
needs the extra `torch`. Two live learners have all defaults of 0.8.0, and take
about 100 steps each. The references are the same `Trainer` alone and with twice
the batch, at the example's rate. There is one seed, and 2,048 held-out tokens.
The loss falls from 3.443 to 3.306 alone, to 3.292 with twice the batch, and to
**3.288 on the two learners**.
"""

from .._own_script import arms, claims
from ..study import Study

STUDY = Study(
  paper="",
  grid={"scripts": arms.GROUPS, "arm": arms.ARMS},
  live="experiments._own_script.arms",
  seeds=len(arms.SEEDS),
  first_seed=arms.SEEDS[0],
  claims=[
    claims.bound_loss(arms.ONE, 0.3),
    claims.bound_loss(arms.FEW, 2),
    claims.bound_gain(arms.FEW, 75),
    claims.bound_loss(arms.MANY, 2),
    claims.bound_gain(arms.MANY, 90),
    claims.bound_loss(arms.UNLIKE, 2),
    claims.bound_loss(arms.UNLIKE, 2, arms.OWN_DATA),
    claims.bound_gain(arms.LORA, 75),
  ],
)

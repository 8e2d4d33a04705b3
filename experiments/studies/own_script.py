"""What does my own script gain?

Each seed draws a script from `experiments/_own_script`: a model of up to 23,000
parameters, an optimizer and a schedule, and a length of 3 to 500 merges. It
also draws 1 to 8 learners, speeds that differ up to threefold, a failure, and
store requests of up to three steps. The outer step was fixed before these seeds
were run, on other seeds of the same generator.

- **alone** is the script without ddiloco, on a sample of all learners' data,
  for as many steps as the fastest learner. Its learning rate is tuned to a
  factor of two, on other batches. All arms use that rate.
- **data-parallel** takes the same steps on all of the learners' batches. The
  *gain* is how far that lowers the held-out loss.
- **joined** has the defaults of `ddiloco.join`, except for 4 fragments instead
  of 24. It runs in simulated time, and the guard treats its learners as loops.

Each loss is divided by that of the script alone. Scripts whose learners read
unlike data, such as different alphabets, are a group of their own.

**Four of the 50 scripts with several learners end over 2% worse than alone:**

- One diverges, to 12.5 times the loss. Its constant rate of SGD is barely
  stable: alone, its loss varies twofold between seeds. It also ends at 1.4
  times with the plain mean, and at 3.7 times with `recipe="none"`. This one
  script sets its group's mean and the scale of the plot.
- One is 2.1% worse after 72 steps on the farthest store, as with the plain
  mean.
- Two with unlike data are 3.7% and 14% worse. All with unlike data beat a
  script that reads only one learner's data.

One learner differs from its script by rounding, and by int4's error in the last
merge. A high learning rate amplifies that. Outside these seeds, one such script
ended 3.6% worse; changing the last bits of its rate moved it by up to 1.6%.

The study ends with the shipped LoRA example on SmolLM2-135M, which needs the
extra `torch`. **That part has not been measured.**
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

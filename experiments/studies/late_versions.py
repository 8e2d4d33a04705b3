"""What does it cost that a version is applied a step later?

A PyTorch loop computes its updates and each version's change in the background,
and on a GPU it runs one step ahead of its device. Either can delay a version by
about a step. This study adds a whole step to every download, in simulated time.

The scripts are drawn as in the study `own_script`, from seeds that nothing
else has used. Those with one learner or with 500 merges are left out. Each loss
is divided by that of the script alone.
"""

from ..study import Claim, Study
from ._own_script import arms, late

STUDY = Study(
  paper="",
  grid={"scripts": [late.GROUP], "arm": [arms.ALONE, arms.JOINED, late.LATE]},
  live="experiments.studies._own_script.late",
  seeds=len(late.SEEDS),
  first_seed=late.SEEDS[0],
  claims=[
    Claim(
      "A version that is a step later costs at most 0.2% of the loss",
      {"scripts": late.GROUP, "arm": late.LATE},
      {"scripts": late.GROUP, "arm": arms.JOINED},
      below=0.2,
    )
  ],
)

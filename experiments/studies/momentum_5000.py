"""Is the recipe's momentum right for a run of 5,000 merges?

This study repeats [momentum_500](momentum_500.md) with ten times the tokens,
for which the recipe chooses a momentum of 0.88. It has one seed. Only
data-parallel training is tuned, which favours it. The learners always have an
inner learning rate of 0.004, whichever rate their row names.

The recipe meets the target of 1%: it ends 0.2% ahead of data-parallel training,
which one seed cannot tell from a tie. The paper's outer step ends 1.5% behind.
With version 0.5.0, the recipe's run ends at 1.6081, which is 0.1% behind the
same baseline.
"""

from . import _long_runs

STUDY = _long_runs.build(
  5000,
  rates=(1e-3, 2e-3, 4e-3, 8e-3, 1.6e-2),
  of_learners=4e-3,
  rivals=[_long_runs.PAPER_STEP],
)._replace(seeds=1)

"""What does my own script gain?

Each seed draws a script and a cluster from `experiments/_own_script`.
"""

from .._claims import MedianGainClaim, WorstSeedClaim
from .._own_script import arms
from ..study import Claim, Study


def _select(group: str, arm: str) -> dict[str, str]:
  return {"scripts": group, "arm": arm}


def _bound_loss(group: str, below: float, arm: str = arms.ALONE) -> Claim:
  return WorstSeedClaim(
    f'{group}: worst loss vs. "{arm}"',
    _select(group, arms.JOINED),
    _select(group, arm),
    below=below,
  )


def _bound_gain(group: str, above: float) -> Claim:
  return MedianGainClaim(
    f"{group}: share of the gain",
    _select(group, arms.JOINED),
    _select(group, arms.PARALLEL),
    gap_to=_select(group, arms.ALONE),
    above=above,
  )


STUDY = Study(
  paper="",
  grid={"scripts": arms.GROUPS, "arm": arms.ARMS},
  live="experiments._own_script.arms",
  seeds=len(arms.SEEDS),
  first_seed=arms.SEEDS[0],
  claims=[
    _bound_loss(arms.ONE, 0.3),
    _bound_loss(arms.FEW, 2),
    _bound_gain(arms.FEW, 75),
    _bound_loss(arms.MANY, 2),
    _bound_gain(arms.MANY, 90),
    _bound_loss(arms.UNLIKE, 2),
    _bound_loss(arms.UNLIKE, 2, arms.OWN_DATA),
    _bound_gain(arms.LORA, 75),
  ],
)

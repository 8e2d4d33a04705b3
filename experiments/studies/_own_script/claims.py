"""The kinds of claims that the study makes about a group of scripts."""

from ..._runner.claims import MedianGainClaim, WorstSeedClaim
from ..._runner.labels import NAMES
from ...study import Claim
from . import arms


def _name(group: str) -> str:
  return NAMES["own_script"].get(group, group)


def _select(group: str, arm: str) -> dict[str, str]:
  return {"scripts": group, "arm": arm}


def bound_loss(group: str, below: float, arm: str = arms.ALONE) -> Claim:
  """Bounds by how many percent any joined script is worse than an arm."""
  return WorstSeedClaim(
    f'{_name(group)}: worst loss vs. "{arm}"',
    _select(group, arms.JOINED),
    _select(group, arm),
    below=below,
  )


def bound_mean(group: str, below: float, arm: str = arms.ALONE) -> Claim:
  """Bounds by how many percent the joined scripts are worse on average."""
  return Claim(
    f'{_name(group)}: mean loss vs. "{arm}"',
    _select(group, arms.JOINED),
    _select(group, arm),
    below=below,
  )


def bound_gain(group: str, above: float) -> Claim:
  """Bounds the median share of data-parallel training's gain, in percent."""
  return MedianGainClaim(
    f"{_name(group)}: share of the gain",
    _select(group, arms.JOINED),
    _select(group, arms.PARALLEL),
    gap_to=_select(group, arms.ALONE),
    above=above,
  )

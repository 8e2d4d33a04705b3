"""The paper's contrasts between two runs, as claims."""

import math
import re
from collections.abc import Mapping, Sequence

from ...study import Claim
from ..classes import is_instance
from ..points import Results

HIGHER: Mapping[str, float] = {"above": 0}
LOWER: Mapping[str, float] = {"below": 0}
EQUAL: Mapping[str, float] = {}
# A wider interval around zero, in percent, is no evidence of equal losses.
HALF_WIDTH_MAX = 0.5

IN_DIRECTION = "only in direction"
_OURS = "ddiloco"  # in place of a table's name, for a claim of our own
_OPEN = "Also"  # likewise, for a comparison without an expectation
# An effect below this share of the paper's agrees with it only in direction.
_SIZE_SHARE_MIN = 0.5

_SEPARATOR = ". "


class Effect(Claim):
  """A difference in loss, with its expected sign. Without one, it is zero."""

  @property
  def expects_none(self) -> bool:
    """Whether the two losses are expected to be equal."""
    return math.isinf(self.above) and math.isinf(self.below)


def is_ours(claim: Claim) -> bool:
  """Returns whether a claim is marked as this project's, not the paper's."""
  return claim.text.startswith(f"{_OURS}:")


def falls_short(claim: Claim, percent: float | None) -> bool:
  """Returns whether a rise is far below the one that a claim quotes."""
  quoted = re.search(r"The paper's loss rises by ([\d.]+)%", claim.text)
  if quoted is None or percent is None:
    return False
  return percent < _SIZE_SHARE_MIN * float(quoted[1])


def contrast(
  item: str, ours: str, theirs: str, sign: Mapping[str, float], finding: str
) -> Effect:
  """Returns the claim about two labels of the axis "run"."""
  return Effect(
    f"{item}: {ours} vs. {theirs}{_SEPARATOR}{finding}",
    {"run": ours},
    {"run": theirs},
    below=sign.get("below", math.inf),
    above=sign.get("above", -math.inf),
  )


def describe(effect: Claim) -> tuple[str, str, str]:
  """Returns an effect's item, such as a table, its two runs and its finding."""
  item, _, rest = effect.text.partition(": ")
  runs, _, finding = rest.rpartition(_SEPARATOR)
  return item, runs, finding


def is_open(claim: Claim) -> bool:
  """Returns whether a comparison is shown although nothing is expected."""
  return claim.text.startswith(f"{_OPEN}:")


def compare_the_rest(claims: Sequence[Claim], results: Results) -> list[Effect]:
  """Returns a comparison for each run that no measured effect covers.

  Such a run is compared with the one whose name it extends, as "DP, short"
  extends "DP", or else with the first one that shares a seed with it. A study
  without effects gets no comparison.
  """
  known = [x for x in claims if is_instance(x, Effect)]
  seeds: dict[str, set[int]] = {}
  for run in results["runs"] if known else ():
    seeds.setdefault(run["labels"]["run"], set()).add(run["seed"])

  def are_paired(ours: str, theirs: str) -> bool:
    return ours != theirs and bool(
      seeds.get(ours, set()) & seeds.get(theirs, set())
    )

  pairs = [(x.of["run"], (x.over or {})["run"]) for x in known]
  covered = {name for pair in pairs if are_paired(*pair) for name in pair}
  added = []
  # Going backwards leaves the first run as the reference of the others.
  for name in reversed(seeds):
    others = [x for x in seeds if are_paired(name, x)]
    if others and name not in covered:
      parents = [x for x in others if name.startswith(f"{x},")]
      other = max(parents, key=len, default=others[0])
      added.append(contrast(_OPEN, name, other, EQUAL, "Nothing is claimed."))
      covered.add(other)
  return added[::-1]

"""The names under which pages show a study's axes, runs and claims.

Results and recorded claims refer to runs by their labels, so a published label
cannot change. A label that does not explain itself gets a displayed name here.
"""

import re
from collections.abc import Mapping
from typing import Any

from ..study import Claim, Labels, Study, loss_over

_FAR = "far from the store"
_CLUSTERS = {
  "learners": "cluster",
  "3 equal": "3 equal learners",
  "8 equal": "8 equal learners",
  "4, tau = 4": "4 learners, tau = 4",
  "4, tau = 8": "4 learners, tau = 8",
  "4, unlike speeds": "4 learners of different speeds",
  "8, H = 50, P = 8": "8 learners, H = 50, P = 8",
  "4, far": f"4 learners, all {_FAR}",
  "4, far, tau = 8": f"4 learners, all {_FAR}, tau = 8",
}

# By study: the displayed name of an axis or a label.
NAMES: Mapping[str, Mapping[str, str]] = {
  "own_script": {"unlike data": "non-IID data"},
  "finetune": {
    "trained": "pretraining",
    "decoupled": "4 learners",
    "eight, with failures": "8 learners with failures",
  },
  "geo": {
    "way": "method",
    "decoupled": "4 learners",
    "as 5 Gbit/s": "scaled 5 Gbit/s",
    "as 2 Gbit/s": "scaled 2 Gbit/s",
  },
  "paper_scale": {"0.3 M": "0.24 M"},
  "participation": _CLUSTERS
  | {
    "4, one at half a step": f"4 learners, one {_FAR}",
    "4, one with a slow uplink": "4 learners, one with a slow uplink",
  },
}


def _renamed(name: str, labels: Labels) -> dict[str, str]:
  names = NAMES.get(name, {})
  return {names.get(k, k): names.get(x, x) for k, x in labels.items()}


def displayed(
  name: str, study: Study, results: Mapping[str, Any]
) -> tuple[Study, dict[str, Any]]:
  """A study and its results with displayed names, for tables and plots."""

  def renamed(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [x | {"labels": _renamed(name, x["labels"])} for x in items]

  shown = {**results, "runs": renamed(results["runs"])}
  if settings := results.get("settings"):
    shown["settings"] = settings | {"points": renamed(settings["points"])}
  return study._replace(baseline=_renamed(name, study.baseline)), shown


def described(labels: Labels) -> str:
  """Labels in a sentence. A bare number gets the name of its axis."""
  return ", ".join(
    f"{axis} = {x}" if re.fullmatch(r"[\d.e+-]+(,.*)?", str(x)) else str(x)
    for axis, x in labels.items()
  )


def worded(name: str, claim: Claim) -> Claim:
  """A claim whose text uses the displayed names.

  A comparison that has a text of its own, not that of `loss_over`, keeps it.
  """
  if claim.over is None and name in NAMES:
    where = described(_renamed(name, claim.of))
    return claim._replace(text=f"{claim.text} ({where})")
  over = claim.over or claim.of
  axes = [axis for axis in claim.of if claim.of[axis] != over.get(axis)]
  if len(axes) != 1 or claim.of.keys() != over.keys() or not claim.of[axes[0]]:
    return claim
  (axis,) = axes
  among = {k: x for k, x in claim.of.items() if k != axis}
  usual = loss_over(axis, claim.of[axis], over[axis], among)
  # `Claim.about` puts the name of another measure in place of "loss".
  before, _, after = usual.text.partition("loss")
  measure = claim.text.removeprefix(before).removesuffix(after)
  if claim.text != usual.about(claim.what, measure).text:
    return claim
  ours, theirs = (
    described(_renamed(name, {axis: x[axis]})) for x in (claim.of, over)
  )
  where = f" ({described(_renamed(name, among))})" if among else ""
  text = f'{measure} of "{ours}" vs. "{theirs}"{where}'
  return claim._replace(text=text)

"""The names under which pages show a study's axes, runs and claims.

Results and recorded claims refer to runs by their labels, so a published label
cannot change. A label that does not explain itself gets a displayed name here.
"""

import re
from collections.abc import Mapping
from typing import Any

from .study import Claim, Labels, Study, loss_over

_DP = "data-parallel"
_ASYNC = {
  "outer": "method",
  "no momentum": "async, no momentum",
  "momentum": "async, momentum",
  "delayed momentum": "async, delayed momentum",
}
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
_METHODS = {"kind": "method", "decoupled": "4 learners"}
_BETAS = "tuned betas"

# By study: the displayed name of an axis or a label.
NAMES: Mapping[str, Mapping[str, str]] = {
  "headline_1m": {
    "8 learners, H = 24": "8 elastic learners, H = 24",
    "8 learners, H = 12": "8 elastic learners, H = 12",
  },
  "async_longer": _ASYNC,
  "async_momentum": _ASYNC | {"delayed, 0.3": "async, delayed momentum 0.3"},
  "compression": {
    "int2, no feedback, one scale": "int2, no feedback, one scale per tensor",
    "topk, a quarter": "topk, keeping a quarter",
    "int4 both ways": "int4 in both directions",
  },
  "finetune": {
    "trained": "pretraining",
    "decoupled": "4 learners",
    "eight, with failures": "8 learners with failures",
  },
  "gap": {
    "what": "run",
    "as it is": "4 learners, unchanged",
    "… and average": "outer momentum 0.8, plain average",
    "… and H = 6": "outer momentum 0.8, H = 6",
    "… and H = 6, no step lost": "outer momentum 0.8, H = 6, no overlap",
    "no step lost": "no overlap",
  },
  "geo": {
    "way": "method",
    "decoupled": "4 learners",
    "as 5 Gbit/s": "scaled 5 Gbit/s",
    "as 2 Gbit/s": "scaled 2 Gbit/s",
  },
  "heloco": {"outer": "method"},
  "image_text": {"kind": "method", "decoupled": "3 learners"},
  "inner_rate": {
    "variant": "method",
    "data_parallel": _DP,
    "int4_up": "4 learners",
  },
  "longer": {
    "as it is": "H = 24, tau = 2",
    "staying 4": "always 4 learners",
    "growing to 8": "temporarily 8 learners",
  },
  "merge_rule": {
    "RDA but for embeddings": "RDA except for embeddings",
    "RDA of embeddings": "RDA only for embeddings",
  },
  "moe": _METHODS
  | {"eight": "8 learners", "eight, with failures": "8 learners with failures"},
  "muon": {"kind": "method", "sixteen": "16 learners"},
  "open_questions": {
    "M": "run",
    "alone": _DP,
    "alone, b2 of 8": f"{_DP}, b2 = 0.994",
    **{
      f"{count}, {label}": f"{count} learners, {name}"
      for count in (8, 16)
      for label, name in {
        "as it is": "unchanged",
        "quorum of all who live": "quorum of all live learners",
        "RDA by row": "RDA per row",
        "b2 by M": "scaled b2",
      }.items()
    },
  },
  "paper_scale": {"0.3 M": "0.24 M"},
  "participation": _CLUSTERS
  | {
    "4, one at half a step": f"4 learners, one {_FAR}",
    "4, one with a slow uplink": "4 learners, one with a slow uplink",
  },
  "scale": {
    "parameters": "model and method",
    **{
      f"{size}, {label}": f"{size}, {name}"
      for size in ("0.1 M", "0.3 M", "0.8 M")
      for label, name in (("alone", _DP), ("four", "4 learners"))
    },
  },
  "small_rate": _METHODS,
  "token_budget": {
    "kind": "method",
    "four": "4 learners",
    "sixteen": "16 learners",
  },
  "trials": {
    "trial": "idea",
    "none": "unchanged",
    "median": "median norm",
    "progress": "keep progress",
    "controller": "adaptive quorum",
  },
  "tuned": _METHODS,
  "tuning": {
    "what": "run",
    "data-parallel, other means": f"{_DP}, {_BETAS}",
    "data-parallel, short steps": f"{_DP}, {_BETAS}, LR 1.2e-3",
    "data-parallel, long steps": f"{_DP}, {_BETAS}, LR 3e-3",
    "data-parallel, long warm-up": f"{_DP}, {_BETAS}, long warm-up",
    "as in parity": "learners",
    "b1 = 0.6": "learners, b1 = 0.6",
    "other means": f"learners, {_BETAS}",
    "short steps": "learners, low inner LR",
    "short steps, all kept": "learners, low inner LR, keep progress",
    "shorter, H = 12": "learners, lower inner LR, H = 12",
    "long warm-up": "learners, long warm-up",
  },
  "unlike": _CLUSTERS,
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

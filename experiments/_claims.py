"""Keeps track of which claims were fixed before their runs were measured."""

import contextlib
import hashlib
import json
import math
import pathlib
import time
from collections.abc import Mapping
from typing import Any

from .study import Claim


class WorstSeedClaim(Claim):
  """A comparison whose upper bound must hold for every seed by itself."""


class MedianGainClaim(Claim):
  """The median share of the fall in loss from `gap_to` to `over`.

  Seeds at which the loss does not fall are left out.
  """


def record(claim: Claim) -> dict[str, Any]:
  """What decides a claim's verdict, as JSON values. Its text does not."""
  terms = {"of": dict(claim.of), "what": claim.what}
  bounds = {"above": claim.above, "below": claim.below}
  over = {} if claim.over is None else {"over": dict(claim.over)}
  if isinstance(claim, WorstSeedClaim):
    terms["seeds"] = "each"
  if isinstance(claim, MedianGainClaim):
    terms["seeds"] = "median"
  if claim.gap_to is not None:
    over["gap_to"] = dict(claim.gap_to)
  return terms | over | {k: x for k, x in bounds.items() if math.isfinite(x)}


def is_fixed(results: Mapping[str, Any], claim: Claim) -> bool:
  """Whether the results were measured under this claim."""
  return record(claim) in results.get("claims", ())


def first_stated(folder: pathlib.Path, study: str, claim: Claim) -> float:
  """The Unix time at which an output folder first saw a claim: now, if new."""
  terms = record(claim)
  terms |= {x: float(terms[x]) for x in ("above", "below") if x in terms}
  text = json.dumps([study, terms], sort_keys=True)
  path = folder / "runs" / ".claims" / hashlib.sha256(text.encode()).hexdigest()
  path.parent.mkdir(parents=True, exist_ok=True)
  with contextlib.suppress(FileNotFoundError, ValueError):
    return float(path.read_text("utf-8"))
  now_s = time.time()
  path.write_text(repr(now_s), "utf-8")
  return now_s

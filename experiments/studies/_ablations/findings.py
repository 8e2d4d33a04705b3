"""What the paper finds about the runs of the ablations, and what we expect."""

from collections.abc import Collection, Iterable

from ..._runner.paper.effects import EQUAL, HIGHER, LOWER, Effect, contrast
from ...study import Claim

_SAME = EQUAL, "The paper finds the same quality."
_WORSE = HIGHER, "The paper finds a lower quality."
_SLIGHTLY_WORSE = HIGHER, "The paper finds a slightly lower quality."
_RISES = "The paper's loss rises by {}%.".format
_OURS = "The paper has no such run; we expect a {} loss.".format


def _bound(ours: str, theirs: str, percent: float) -> Effect:
  finding = f"We expect a loss that is at most {percent:g}% higher."
  return contrast("ddiloco", ours, theirs, {"below": percent}, finding)


EFFECTS = (
  contrast("Table 2", "failures", "base", *_SAME),
  contrast("Table 2", "failures", "DP, failures", *_SAME),
  contrast("Table 3", "experts, failures", "DP, experts", *_SAME),
  contrast("Table 4", "4 to 8 learners", "4 learners", *_SAME),
  contrast("Table 5", "K = 1", "K = 8", *_WORSE),
  contrast("Table 5", "K = 1, grace", "K = 8", *_SAME),
  contrast("Table 6", "failures, fine-tuned", "DP, fine-tuned", *_SAME),
  contrast("Table 7", "by layer", "base", *_SAME),
  contrast("Table 7", "by tensor", "base", *_SAME),
  contrast("Table 8", "average", "base", *_SLIGHTLY_WORSE),
  contrast("Table 8", "RDA only for embeddings", "base", *_WORSE),
  contrast("Table 8", "RDA everywhere", "base", *_SAME),
  contrast("Table 9", "16 learners, average", "16 learners", *_WORSE),
  contrast("Table 10", "4 bits", "base", EQUAL, _RISES("only 0.09")),
  contrast("Table 10", "2 bits", "base", HIGHER, _RISES(32)),
  contrast("Table 10", "1 bit", "base", HIGHER, _RISES(83)),
  contrast("Table 11", "2 learners", "base", *_SAME),
  contrast("Table 11", "4 learners", "base", *_SAME),
  contrast("Table 11", "16 learners", "base", *_SLIGHTLY_WORSE),
  contrast("Table 12", "base", "DP", *_SLIGHTLY_WORSE),
  contrast("Table 12", "long", "DP, long", *_SAME),
  contrast("ddiloco", "top-k", "base", HIGHER, _OURS("higher")),
  contrast("ddiloco", "defaults", "base", LOWER, _OURS("lower")),
  _bound("defaults", "DP", 0.7),
  _bound("defaults", "defaults, int4", 0.2),
  _bound("defaults, slow link", "defaults", 2),
  contrast("ddiloco", "DP, Muon", "DP", LOWER, _OURS("lower")),
  contrast("ddiloco", "defaults, Muon", "defaults", LOWER, _OURS("lower")),
  contrast("ddiloco", "defaults, Muon", "DP, Muon", HIGHER, _OURS("higher")),
  _bound("defaults, short", "DP, short", 1),
  _bound("defaults, short, requests of 1 step", "DP, short", 5),
)


def drop_claims(claims: Iterable[Claim], runs: Collection[str]) -> list[Claim]:
  """Returns the claims that need none of these runs."""
  return [
    claim
    for claim in claims
    if not any(x.get("run") in runs for x in (claim.of, claim.over or {}))
  ]

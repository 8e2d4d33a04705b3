"""Decides a study's claims from its results."""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ddiloco.planning.goodput import half_width

from ..studies._ablations import caveats
from ..study import Claim, Labels
from . import claims as claims_lib
from . import differences
from . import points as points_lib
from .classes import is_instance
from .columns import COLUMNS
from .paper import effects
from .points import Results, by_point

HOLDS, FAILS, NOISE, MISSING = "holds", "fails", "within noise", "not run"
# Pages and listings show one of these four in place of NOISE.
_TOO_FEW = "too few seeds"
_MEAN_HOLDS = "mean holds, too few seeds"
_MEAN_FAILS = "mean fails, too few seeds"
_NO_BASELINE = "no valid comparison"
LATE = "bound not recorded in advance"
_UNEQUAL = "the runs also differ in"
_LARGE_GAP = 900  # percent
TOO_SHORT = caveats.TOO_SHORT


class Interval(NamedTuple):
  """A mean and its 95% confidence interval, in %; without one if n = 1."""

  mean: float
  low: float
  high: float
  n: int

  def __str__(self) -> str:
    digits = 2 if self.mean < 100 else 0
    mean, low, high = (f"{x:,.{digits}f}" for x in self[:3])
    span = f"{low} to {high}" if self.n > 1 else "one seed"
    return f"{mean}% ({span})"


def _describe_gap(gap: Interval) -> str:
  """A difference in percent, or as a factor if it is very large."""
  if gap.mean < _LARGE_GAP:
    return str(gap)
  mean, low, high = (f"{1 + x / 100:,.0f}" for x in gap[:3])
  span = f"{low} to {high}" if gap.n > 1 else "one seed"
  return f"{mean} times ({span})"


class Assessment(NamedTuple):
  measured: str
  verdict: str
  mean: float | None = None


def interval(values: Iterable[float]) -> Interval:
  """The mean with its 95% interval (Student's t)."""
  values = list(values)
  mean, half = statistics.fmean(values), half_width(values) or 0.0
  return Interval(mean, mean - half, mean + half, len(values))


def gap_percent(
  values: Mapping[int, float], baseline: Mapping[int, float]
) -> Interval:
  """How much larger `values` are, seed by seed, in percent.

  Both are by seed; the seeds they share count.
  """
  seeds = sorted(values.keys() & baseline.keys())
  if not seeds:
    raise ValueError("no seed has both a variant's run and its baseline's")
  return interval(100 * (values[s] / baseline[s] - 1) for s in seeds)


def _judge_diverged(
  claim: Claim, ours: Mapping[int, float], others: Sequence[float]
) -> tuple[str, str]:
  """The verdict on a claim of which some runs have diverged."""
  if count := list(ours.values()).count(math.inf):
    shown = f"diverged with {count} of {len(ours)} seeds"
    if claim.what != "loss" or claim.below < math.inf:
      return shown, FAILS
    # The claim only says that the loss is high.
    is_clear = count == len(ours) and math.inf not in others
    return shown, HOLDS if is_clear else _NO_BASELINE
  return "the runs to compare with diverged", _NO_BASELINE


def describe_differences(
  results: Results, what: str, ours: Labels, theirs: Labels
) -> str:
  """What differs between two compared points although the grid does not say."""
  recorded = results.get("settings", {}).get("points", ())
  known = {tuple(x["labels"].items()): x for x in recorded if "given" in x}
  points = [
    points_lib.find_best_point(results, what, x) for x in (ours, theirs)
  ]
  if not all(point in known for point in points):
    return ""
  trained = [by_point(results, "tokens").get(point) for point in points]
  tokens = [statistics.fmean(x.values()) for x in trained if x]
  first, second = (known[point] for point in points)
  both = (tokens[0], tokens[1]) if all(trained) else None
  return differences.describe(first, second, both)


def _claim_differences(results: Results | None, claim: Claim) -> str:
  if not results or claim.over is None:
    return ""
  return describe_differences(results, claim.what, claim.of, claim.over)


def judge(results: Results | None, claim: Claim) -> tuple[str, str]:
  """What was measured for a claim, and whether that bears it out."""
  shown, state, _ = assess(results, claim)
  return shown, state if state in (HOLDS, FAILS, MISSING) else NOISE


def assess(results: Results | None, claim: Claim) -> Assessment:
  """As `judge`, but says why a claim is undecided, and where its mean lies."""
  results = results or {"runs": []}
  ours = points_lib.select_best(results, claim.what, claim.of)
  theirs = points_lib.select_best(results, claim.what, claim.over or claim.of)
  base = points_lib.select_best(results, claim.what, claim.gap_to or claim.of)
  seeds = sorted(ours.keys() & theirs.keys() & base.keys())
  if is_instance(claim, claims_lib.EqualLossClaim):
    timed = points_lib.select_best(results, "virtual_s", claim.speed_of)
    seeds = [x for x in seeds if x in timed]
  if not seeds:
    return Assessment("", MISSING)
  others = [*theirs.values()] * (claim.over is not None)
  others += [*base.values()] * (claim.gap_to is not None)
  if math.inf in (*ours.values(), *others):
    return Assessment(*_judge_diverged(claim, ours, others))
  if claim.over is None:
    value = interval(ours.values())
    shown = COLUMNS[claim.what][1](value.mean)
  elif is_instance(claim, claims_lib.WorstSeedClaim):
    gaps = {x: 100 * (ours[x] / theirs[x] - 1) for x in seeds}
    if is_instance(claim, claims_lib.BeyondNoiseClaim):
      noise = points_lib.select_best(results, "noise", claim.over)
      gaps = {x: gap - 100 * noise.get(x, 0.0) for x, gap in gaps.items()}
    gap, seed = max((gap, x) for x, gap in gaps.items())
    value, shown = interval([gap]), f"{gap:.2f}% (seed {seed})"
  elif is_instance(claim, claims_lib.MedianGainClaim):
    seeds = [x for x in seeds if theirs[x] < base[x]]
    if not seeds:
      return Assessment("no gain to compare with", _NO_BASELINE)
    shares = [(ours[x] - base[x]) / (theirs[x] - base[x]) for x in seeds]
    value = interval([100 * statistics.median(shares)])
    count = f"median of {len(seeds)} seeds" if seeds[1:] else "one seed"
    shown = f"{value.mean:.0f}% ({count})"
  elif claim.gap_to is not None:
    if any(theirs[x] <= base[x] for x in seeds):
      return Assessment("no gap to compare with", _NO_BASELINE)
    if is_instance(claim, claims_lib.EqualLossClaim):
      value = interval(claim.compare_times(results, x) for x in seeds)
    else:
      shares = [(ours[x] - base[x]) / (theirs[x] - base[x]) for x in seeds]
      value = interval([100 * share for share in shares])
    shown = str(value)
  else:
    value = gap_percent(ours, theirs)
    shown = _describe_gap(value)
  return Assessment(shown, _decide(claim, value), value.mean)


def _decide(claim: Claim, value: Interval) -> str:
  """Returns the verdict on a claim's measured value."""
  if is_instance(claim, effects.Effect):
    if value.n == 1:
      return _TOO_FEW
    if claim.expects_none and not value.low <= 0 <= value.high:
      return FAILS
    if claim.expects_none and value.high - value.mean > effects.HALF_WIDTH_MAX:
      return _TOO_FEW
  if claim.above < value.low and value.high < claim.below:
    return HOLDS
  if value.high <= claim.above or value.low >= claim.below:
    return FAILS
  return _MEAN_HOLDS if claim.above < value.mean < claim.below else _MEAN_FAILS


def is_late(results: Results | None, claim: Claim) -> bool:
  """Whether a claim's bound may have been fitted to its result."""
  if not results or judge(results, claim)[1] == MISSING:
    return False
  return not claims_lib.is_fixed(results, claim)


def describe_verdict(results: Results, claim: Claim) -> tuple[str, str]:
  """As `assess`, with notes if the claim is late or its runs are unequal."""
  measured, state, mean = assess(results, claim)
  if state == HOLDS and effects.falls_short(claim, mean):
    state = f"{state} {effects.IN_DIRECTION}"
  caveat = measured and results.get(caveats.KEY, {}).get(claim.text)
  if caveat == TOO_SHORT or (measured and results.get("quick")):
    state = TOO_SHORT
  else:
    notes = filter(None, (caveat, is_late(results, claim) and LATE))
    state += "".join(f" ({note})" for note in notes)
  if others := _claim_differences(results, claim):
    state = f"{state}; {_UNEQUAL}: {others}"
  return measured, state


def bound(claim: Claim) -> str:
  """The bound of a claim, in words."""
  if is_instance(claim, effects.Effect) and claim.expects_none:
    return "no difference"
  if claim.over and claim.above >= _LARGE_GAP and claim.below == math.inf:
    return f"above {1 + claim.above / 100:g} times"
  show = "{:g}%".format if claim.over is not None else COLUMNS[claim.what][1]
  return " and ".join(
    f"{side} {show(value)}"
    for side, value in (("above", claim.above), ("below", claim.below))
    if math.isfinite(value)
  )

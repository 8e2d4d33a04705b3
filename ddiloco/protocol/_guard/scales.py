"""Compares the sizes of updates that rest on different amounts of work.

Everything is computed in integers, so that every processor decides alike.

The syncer measures an update's norm and its peak. With a block codec the peak
is the largest norm of a block, and otherwise the largest value. A peak may be
three times as far above its reference as a norm.

The expected size of an update allows for the work behind it, but is never below
half:

- steps: It is linear up to four times as many steps, and follows their square
  root beyond that and for fewer steps.
- inner learning rate: It is linear, if the step reports the metric
  `learning_rate`, as the built-in step does.
- tokens per step: It rises with the fourth root of the ratio, in either
  direction, to at most twice.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ddiloco.protocol.messages import Contribution, Scale, Training
from ddiloco.protocol.rules import PERMILLE

LOSS_UNIT = 1_000_000
_RATE_UNIT = 1_000_000_000_000
_REPORTED_MAX = 1e40  # above every float32
# The largest value of a sound update varies more than its norm.
_PEAK_TOLERANCE = 3
# The norm grows with the steps at first, and later with their square root.
_LINEAR_STEPS = 4
_BATCH_RATIO_MAX = 16
# Error feedback and blending carry a part of one update into the next, however
# little work that one has.
_GROWTH_MIN = PERMILLE // 2


class Excess(NamedTuple):
  """An update's size divided by the size that was expected, in 1/1000."""

  permille: int  # what the limits apply to
  by_peak: bool = False  # it stems from the largest value, not from the norm

  @property
  def measured(self) -> int:
    """The ratio of the norms or of the largest values, without a tolerance."""
    return self.permille * (_PEAK_TOLERANCE if self.by_peak else 1)


def measure(
  contributions: Sequence[Contribution],
  norms: Sequence[int],
  peaks: Sequence[int],
  training: Training,
) -> tuple[Scale, ...]:
  """Returns the scale of each fragment of an update; `peaks` may be empty."""
  rate = max(to_integer(training.learning_rate, _RATE_UNIT), 0)
  sizes = zip(contributions, norms, peaks or [0] * len(norms), strict=True)
  return tuple(
    Scale(norm, peak, item.steps, item.tokens, rate)
    for item, norm, peak in sizes
  )


def compare(
  update: Iterable[Scale], references: Iterable[Scale | None]
) -> Excess:
  """Returns the largest excess of an update's fragments over references.

  A reference of zero says nothing: experts that were never chosen have one, and
  so does everything in a warm-up from zero.
  """
  largest = Excess(0)
  for scale, reference in zip(update, references, strict=True):
    if reference is None or reference.norm <= 0:
      continue
    norm, peak = expect(reference, scale)
    largest = max(largest, Excess(scale.norm * PERMILLE // max(norm, 1)))
    if peak > 0:
      excess = scale.peak * PERMILLE // (peak * _PEAK_TOLERANCE)
      largest = max(largest, Excess(excess, by_peak=True))
  return largest


def expect(reference: Scale, work: Scale) -> tuple[int, int]:
  """The norm and the peak that a reference would have with that work."""
  growth = _estimate_growth(reference, work)
  return (
    reference.norm * growth // PERMILLE,
    reference.peak * growth // PERMILLE,
  )


def estimate_growth_by_steps(before: int, after: int) -> int:
  """How much larger an update of `after` steps may be, in 1/1000."""
  if after == before:
    return PERMILLE
  ratio = max(after, 0) * PERMILLE // max(before, 1)
  linear = min(max(ratio, PERMILLE), _LINEAR_STEPS * PERMILLE)
  return max(math.isqrt(ratio * linear), _GROWTH_MIN)


def _estimate_growth(reference: Scale, work: Scale) -> int:
  """How much larger a sound update may be for its work, in 1/1000."""
  growth = estimate_growth_by_steps(reference.steps, work.steps)
  # A smaller batch lengthens the steps of SGD, and shortens those of Adam.
  batches = work.tokens * reference.steps, reference.tokens * work.steps
  if batches[0] != batches[1]:
    ratio = max(batches) * PERMILLE // max(min(batches), 1)
    ratio = min(ratio, _BATCH_RATIO_MAX * PERMILLE)
    fourth_root = math.isqrt(math.isqrt(max(ratio, 0) * PERMILLE**3))
    growth = growth * fourth_root // PERMILLE
  if work.rate > 0 and reference.rate > 0:
    growth = growth * work.rate // reference.rate
  return max(growth, _GROWTH_MIN)


def to_integer(value: float | None, unit: int) -> int:
  """Returns a reported figure in a unit; 0 if it is missing."""
  return round(min(max(value or 0.0, -_REPORTED_MAX), _REPORTED_MAX) * unit)

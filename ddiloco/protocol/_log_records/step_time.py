"""Splits a learner's time into training, synchronization, waiting and stalls.

Both the running totals of an event log and the report on its single steps use
these functions. They differ only in the steps whose median counts as usual:
totals are stored while the learner runs, so they know only the recent ones.
"""

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from ddiloco.types import SECOND_NS

STALL_FACTOR = 10
STALL_MIN_NS = SECOND_NS


class StepTime(NamedTuple):
  """The time from the end of one step to the end of the next, in four parts."""

  waiting_ns: int
  exchange_in_gap_ns: int  # work for the exchange, before the step's dispatch
  exchange_in_step_ns: int  # the same, after it
  step_ns: int  # includes compilation and stalls


def split(
  previous_end_ns: int | None, begin_ns: int, end_ns: int, exchange_ns: int
) -> StepTime:
  """Splits the time of one step, and of the gap before it.

  Args:
    previous_end_ns: when the step before it ended; None for the first one.
    begin_ns: when it was dispatched.
    end_ns: when it ended.
    exchange_ns: the work for the exchange since the previous step. It fills the
      gap first, and only the rest is taken from the step.
  """
  gap_ns = 0 if previous_end_ns is None else max(begin_ns - previous_end_ns, 0)
  exchange_ns = max(exchange_ns, 0)
  in_gap_ns = min(exchange_ns, gap_ns)
  in_step_ns = min(exchange_ns - in_gap_ns, end_ns - begin_ns)
  step_ns = end_ns - begin_ns - in_step_ns
  return StepTime(gap_ns - in_gap_ns, in_gap_ns, in_step_ns, step_ns)


def find_excess_ns(
  steps_ns: Sequence[int], usual_ns: Sequence[int]
) -> list[int]:
  """The part of each step that went to compilation or to a stall.

  That is its time beyond the median of `usual_ns`, if it took far longer.
  """
  if not usual_ns:
    return [0] * len(steps_ns)
  median_ns = int(statistics.median(usual_ns))
  limit_ns = max(STALL_FACTOR * median_ns, median_ns + STALL_MIN_NS)
  return [ns - median_ns if ns > limit_ns else 0 for ns in steps_ns]

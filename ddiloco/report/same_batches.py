"""Finds joined loops that read the same batches.

Joined loops may read the same batches, as with one fixed seed. A loss jumps up
and down with the difficulty of each batch. Two scripts with one seed meet the
same batch in their n-th steps, however far apart they start. So each loop
stores its first 128 losses, as `loop/losses.<m>`, and two loops are named if
the changes of their losses have a rank correlation above 0.6.

Healthy learners also share the course of training and the effect of merges,
which is all that a large batch leaves. They may share a periodic pattern too.
Two further conditions exclude these:

- A hard batch raises one loss only, so a rise in one loop is followed by a fall
  in the other. A merge changes the loss for good.
- The correlation disappears if one sequence is shifted by a few steps.

In 23 simulated runs of small models, the correlation was 0.81 to 1 with the
same batches, and at most 0.25 without. The cosine of the updates does not tell
them apart. Its median was up to 0.99 for different batches of 4,096 examples,
and 0.75 to 0.84 for the same batches if one learner started 150 or 200 steps
late.

A shared seed for each step's task or noise level can also cause the warning.
The check misses smoothed losses, the same data in another order or position,
batches that repeat within 32 steps, and learners beyond the 32 lowest IDs.
"""

import re
from typing import Annotated, NamedTuple

import msgspec
import numpy as np

from ddiloco.protocol import wire
from ddiloco.report.stored_logs import Exchange

STEPS = 128
_SKIPPED_STEPS = 16  # An untrained model finds all batches equally hard.
_CHANGES_MIN = 64  # A script may repeat a loss until it computes the next one.
_CORRELATION_MIN = 0.6  # about five standard deviations of unrelated ones
_REBOUND_MIN = 0.2  # It is 0.5 if the batches explain all changes.
_SHIFTS = range(2, 33)
_LEARNERS_MAX = 32  # whose losses are read
_PREFIX, _KIND = "loop/losses.", "losses"
_Losses = Annotated[
  list[float], msgspec.Meta(min_length=STEPS, max_length=STEPS)
]


class SameBatches(NamedTuple):
  """The learners that read the same batches as another one."""

  learners: tuple[int, ...]
  text: str


def encode_first_losses(learner: int, losses: list[float]) -> tuple[str, bytes]:
  """Returns the key and the object for a loop's first `STEPS` losses."""
  finite = np.nan_to_num(losses, posinf=0.0, neginf=0.0).tolist()
  return f"{_PREFIX}{learner}", wire.frame(_KIND, finite)


def find_same_batches(exchange: Exchange) -> SameBatches | None:
  """Compares the losses that loops have stored; damaged ones are left out."""
  pattern = re.compile(re.escape(_PREFIX) + "(0|[1-9][0-9]{0,8})")
  matches = filter(None, map(pattern.fullmatch, exchange.list(_PREFIX)))
  losses = {}
  for m in sorted(int(x[1]) for x in matches)[:_LEARNERS_MAX]:
    item = exchange.get(f"{_PREFIX}{m}")
    try:
      losses[m] = wire.unframe(_KIND, item.value if item else b"", _Losses)
    except ValueError:
      continue
  if not (learners := select_alike(losses)):
    return None
  *others, last = map(str, learners)
  text = (
    f"learners {', '.join(others)} and {last} seem to read the same batches: "
    "their losses rose and fell together, step by step, in their first "
    f"{STEPS} steps. Such learners add nothing to each other. Give each its "
    "own seed for the data's order, or its own part of the data. Keep the "
    "seed of a validation split the same"
  )
  return SameBatches(learners, text)


def select_alike(losses: dict[int, list[float]]) -> tuple[int, ...]:
  """Returns the learners whose losses follow those of another one."""
  changes = {m: np.diff(x[_SKIPPED_STEPS:]) for m, x in losses.items()}
  learners = [
    m for m, x in changes.items() if np.count_nonzero(x) >= _CHANGES_MIN
  ]
  if len(learners) < 2:
    return ()
  ranks = np.stack([_rank(changes[m]) for m in learners])
  same_step = _correlate(ranks, 0)
  shifted = np.max([_correlate(ranks, shift) for shift in _SHIFTS], axis=0)
  are_alike = (
    (same_step > _CORRELATION_MIN)
    & (_correlate(ranks, 1) < -_REBOUND_MIN)
    & (shifted < same_step / 2)
  )
  np.fill_diagonal(are_alike, val=False)
  return tuple(learners[i] for i in np.flatnonzero(are_alike.any(axis=1)))


def _rank(values: np.ndarray) -> np.ndarray:
  """Returns ranks with a mean of 0 and a variance of 1; equal values tie."""
  ranks = np.sign(values[:, None] - values[None, :]).sum(axis=1)
  normalized: np.ndarray = ranks / (ranks.std() or 1.0)
  return normalized


def _correlate(ranks: np.ndarray, shift: int) -> np.ndarray:
  """Returns the correlation of each two rows, with either one shifted."""
  count = ranks.shape[1] - shift
  products: np.ndarray = ranks[:, shift:] @ ranks[:, :count].T / count
  return (products + products.T) / 2

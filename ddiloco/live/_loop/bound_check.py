"""Warns a loop that clips its weights, because merges leave that range.

It samples up to 1,024 values of a tensor after a merge has written it, and
again after the next step. A step has clipped if values that the merge had put
beyond the step's largest or smallest one are now exactly equal to that. The
check ends with a warning when three merges have shown the same bound, and no
step in between has ended beyond it.

The tensors take turns. At first one is sampled in each step, and after 16
passes only one in 16 steps. Constraints on a norm are not noticed.
"""

import collections
from collections.abc import Iterable
from typing import NamedTuple

import jax
import numpy as np

from ddiloco.live._loop.leaves import Leaves, dtype_of
from ddiloco.live._loop.write_check import Sample, count_writes, sample
from ddiloco.live.log import logger

_VALUES_MAX = 1024
_MERGES = 3
_AT_ONCE_MAX = 8  # tensors that are sampled in one step, besides the suspects
_STEPS_MAX = 16  # for each tensor that is sampled
_DELAY = 2  # steps, after which the devices have computed a sample
# By the bytes of a value: a relative distance that rounding cannot explain, and
# how many values must come back from there. Narrow types repeat values often.
_EVIDENCE = {1: (0.25, 4), 2: (2**-7, 4)}
_WIDE_EVIDENCE = 1e-5, 1


class _Look(NamedTuple):
  step: int
  path: str
  itemsize: int
  merged: Sample
  stepped: Sample


class BoundCheck:
  """Follows the merged tensors, without waiting for the devices."""

  def __init__(self, learner: int, paths: Iterable[str]) -> None:
    self._learner = learner
    self._queue = dict.fromkeys(paths)  # The next to be sampled comes first.
    self._steps = self._sampled = 0
    self._allowance = 0.0  # how many tensors may be sampled now
    self._before: Leaves = {}
    self._writes: dict[str, int] = {}
    self._merged: dict[str, Sample] = {}
    self._looks: collections.deque[_Look] = collections.deque()
    # A bound and the merges that have crossed it, by the path and the sign.
    self._suspects: dict[tuple[str, int], tuple[float, int]] = {}
    self._has_warned = False

  def begin_turn(self, leaves: Leaves) -> None:
    """Takes the leaves that a step has made."""
    if self._has_warned:
      return
    self._steps += 1
    for path, merged in self._merged.items():
      size = dtype_of(leaves[path]).itemsize
      stepped = sample(leaves[path], _VALUES_MAX)
      self._looks.append(_Look(self._steps, path, size, merged, stepped))
    steps = min(1 + self._sampled // len(self._queue), _STEPS_MAX)
    self._allowance = min(self._allowance + 1 / steps, _AT_ONCE_MAX)
    paths = self._queue if self._allowance >= 1 else self._list_suspects()
    self._merged, self._before = {}, leaves
    self._writes = {path: count_writes(leaves[path]) for path in paths}

  def end_turn(self, leaves: Leaves) -> None:
    """Takes the leaves for the next step."""
    before, self._before = self._before, {}
    if self._has_warned:
      return
    suspects = self._list_suspects()
    for path, writes in self._writes.items():
      leaf = leaves[path]
      if leaf is before[path] and count_writes(leaf) == writes:
        continue
      if path not in suspects:
        if self._allowance < 1:
          continue
        self._allowance -= 1
        self._sampled += 1
        self._queue[path] = self._queue.pop(path)
      self._merged[path] = sample(leaf, _VALUES_MAX)
    while self._looks and self._looks[0].step + _DELAY <= self._steps:
      self._judge(self._looks.popleft())

  def _list_suspects(self) -> dict[str, None]:
    return {path: None for path, _ in self._suspects}

  def _judge(self, look: _Look) -> None:
    if look.merged.shape != look.stepped.shape:  # A sharding has changed.
      return
    both = np.array(jax.device_get([look.merged, look.stepped]), np.float64)
    if self._has_warned or not both.size or not np.isfinite(both).all():
      return
    for sign in 1, -1:
      merged, stepped = sign * both
      top, key = float(stepped.max()), (look.path, sign)
      bound, merges = self._suspects.pop(key, (top, 0))
      if _is_clipped(merged, stepped, look.itemsize):
        bound, merges = top, merges + 1 if top == bound else 1
      if merges and top <= bound:
        self._suspects[key] = bound, merges
      if merges == _MERGES:
        self._warn(look.path, sign, sign * bound + 0.0)
        return

  def _warn(self, path: str, sign: int, bound: float) -> None:
    self._has_warned = True
    logger.warning(
      "learner %d's steps clip %r at %.6g, but merges put values %s that "
      "bound. Unless your loop does so already, clip the weights before each "
      "step too, and clip the final model after the block.",
      self._learner,
      path,
      bound,
      "above" if sign > 0 else "below",
    )


def _is_clipped(merged: np.ndarray, stepped: np.ndarray, itemsize: int) -> bool:
  """Whether a step has brought values down to its maximum exactly."""
  margin, least = _EVIDENCE.get(itemsize, _WIDE_EVIDENCE)
  top = stepped.max()
  is_at_top = stepped == top
  # Master weights also put back a single extreme, or a constant tensor.
  if stepped.size > 1 and not 1 < is_at_top.sum() < stepped.size:
    return False
  return bool((merged[is_at_top] > top + margin * abs(top)).sum() >= least)

"""Finds the ranges and masks that a loop's steps enforce.

`ddiloco.loop.mending` keeps the ranges in a learner's merges, and
`ddiloco.live.run.constraints` records both for the run's readers.

Up to 1,024 values of a tensor are sampled after a merge has written it, and
again after the next step. A step has clipped if values that the merge had put
beyond the step's largest or smallest one are exactly equal to that afterwards.
A lone learner's merges never do that. In float32, it is also proof if values
that differed at the previous merge are now equal at that extreme.

A bound is found when three merges have shown it. It is dropped once a step ends
beyond it, or no value has been on it after eight merges in a row.

A tensor is masked if steps have set values to exactly zero. That holds until
one of its zeros moves.

The tensors take turns. At first one is sampled in each step, and after 16
passes only one in 16 steps. A tensor that may have a bound or a mask is sampled
at each of its merges. Constraints on a norm are not noticed.
"""

import collections
import itertools
import operator
from typing import NamedTuple

import numpy as np

from ddiloco.live.log import logger
from ddiloco.live.run.constraints import Finding, Findings
from ddiloco.loop.interfaces import InPlaceLeaf
from ddiloco.loop.leaves import Leaves, dtype_of
from ddiloco.loop.mending import Range
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.pending import DELAY_STEPS
from ddiloco.loop.sampling import Sample, sample

_MERGES, _IDLE_MAX = 3, 8
_AT_ONCE_MAX = 8  # tensors that are sampled in one step, besides the suspects
_STEPS_MAX = 16  # for each tensor that is sampled
# By the bytes of a value: a relative distance that rounding cannot explain, and
# how many values must come back from there. Narrow types repeat values often.
_EVIDENCE = {1: (0.25, 4), 2: (2**-7, 4)}
_WIDE_EVIDENCE = 1e-5, 1
_MASK_MERGES = 16  # after which a whole mask is read again


class _Look(NamedTuple):
  step: int
  path: str
  itemsize: int
  merged: Sample
  stepped: Sample


class _Suspect(NamedTuple):
  bound: float  # times its sign
  merges: int  # that have crossed it
  idle: int = 0  # merges since a value was on it


class BoundCheck(Observer):
  """Follows the merged tensors, without waiting for the devices."""

  def __init__(self, learner: int, leaves: Leaves) -> None:
    """Takes the merged leaves, as the first step begins with them."""
    self._learner = learner
    self._paths, self._turns = list(leaves), itertools.count()
    # The tensor with the lowest turn is the next to be sampled.
    self._queue = {path: next(self._turns) for path in leaves}
    self._is_in_place = any(isinstance(x, InPlaceLeaf) for x in leaves.values())
    self._steps = self._sampled = 0
    self._allowance = 0.0  # how many tensors may be sampled now
    self._watched: list[str] = []  # in this step
    self._before: list[object] = []  # their versions
    self._merged: dict[str, Sample] = {}
    self._looks: collections.deque[_Look] = collections.deque()
    self._suspects: dict[tuple[str, int], _Suspect] = {}  # by path and sign
    # Of each single value: where it was seen last, and its last direction.
    self._rests: dict[str, tuple[Sample, float]] = {}
    # The samples of the previous looks.
    self._previous = {k: sample(x) for k, x in leaves.items()}
    self._masked: dict[str, int] = {}  # the merges that a mask has lasted
    # These are replaced, and never changed.
    self.bounds: dict[str, Range] = {}
    self.findings: Findings = {}

  def before_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    # After the step, NumPy would compete with the learner's threads.
    while self._looks and self._looks[0].step + DELAY_STEPS <= self._steps:
      self._judge(self._looks.popleft())
    leaves, step.bounds, step.findings = step.leaves, self.bounds, self.findings
    if not self._steps:
      singles = [x for x in self._queue if np.size(leaves[x]) == 1]
      self._rests = {x: (sample(leaves[x]), 0) for x in singles}
    self._steps += 1
    for path, merged in self._merged.items():
      size = dtype_of(leaves[path]).itemsize
      stepped = sample(leaves[path])
      self._looks.append(_Look(self._steps, path, size, merged, stepped))
    steps = min(1 + self._sampled // len(self._queue), _STEPS_MAX)
    self._allowance = min(self._allowance + 1 / steps, _AT_ONCE_MAX)
    is_open = self._allowance >= 1
    self._watched = self._paths if is_open else list(self._list_suspects())
    self._merged, self._before = {}, self._list_versions(leaves)

  def _list_versions(self, leaves: Leaves) -> list[object]:
    """Returns what a merge changes of each watched tensor."""
    watched = map(leaves.__getitem__, self._watched)
    if self._is_in_place:
      return list(map(operator.attrgetter("writes"), watched))
    return list(watched)

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    leaves, before, self._before = step.leaves, self._before, []
    differ = operator.ne if self._is_in_place else operator.is_not
    changes = map(differ, before, self._list_versions(leaves), strict=True)
    written = itertools.compress(self._watched, changes)
    suspects = self._list_suspects()
    for path in sorted(written, key=self._queue.__getitem__):
      if path not in suspects:
        if self._allowance < 1:
          continue
        self._allowance -= 1
        self._sampled += 1
        self._queue[path] = next(self._turns)
      self._merged[path] = sample(leaves[path])

  def _list_suspects(self) -> dict[str, None]:
    return dict.fromkeys([*(path for path, _ in self._suspects), *self._masked])

  def _judge(self, look: _Look) -> None:
    pair = np.asarray(look.merged), np.asarray(look.stepped)
    if pair[0].shape != pair[1].shape:  # A sharding has changed.
      return
    both = np.array(pair, np.float64)
    if not both.size or not np.isfinite(both).all():
      return
    previous = np.asarray(self._previous[look.path], np.float64)
    if previous.shape != both[1].shape:
      previous = both[1]
    self._previous[look.path] = both[1]
    self._judge_mask(look.path, previous, *both)
    sides = self._list_sides(look.path, both[1])
    for sign in 1, -1:
      merged, stepped = sign * both
      top, key = float(stepped.max()), (look.path, sign)
      bound, merges, idle = self._suspects.pop(key, _Suspect(top, 0))
      is_held = look.itemsize >= 4 and _is_held(
        sign * previous, stepped, was_clipped=merges > 0 and top == bound
      )
      is_clipped = sign in sides and _is_clipped(merged, stepped, look.itemsize)
      if is_clipped or is_held:
        bound, merges = top, merges + 1 if top == bound else 1
      idle = 0 if top == bound else idle + 1
      if merges and top <= bound and idle < _IDLE_MAX:
        self._suspects[key] = _Suspect(bound, merges, idle)
    self._publish(look.path)

  def _judge_mask(
    self,
    path: str,
    previous: np.ndarray,
    merged: np.ndarray,
    stepped: np.ndarray,
  ) -> None:
    merges, zeros = self._masked.pop(path, 0), stepped == 0
    if merges and zeros[previous == 0].all():
      self._masked[path] = merges + 1
    elif merged[zeros].any() or previous[zeros].any():
      self._masked[path] = 1

  def _list_sides(self, path: str, stepped: np.ndarray) -> list[float]:
    """Returns the signs of the bounds that these values can show.

    A single value that rests on a bound comes back from both sides. So only
    the direction in which it has arrived there counts.
    """
    if path not in self._rests:
      return [1, -1]
    last, side = self._rests[path]
    side = float(np.sign(stepped[0] - np.asarray(last)[0])) or side
    self._rests[path] = stepped, side
    return [side]

  def _publish(self, path: str) -> None:
    found = self._get_bound(path, -1), self._get_bound(path, 1)
    # A mask is read at its first two merges, and then only now and then.
    merges = self._masked.get(path, 0)
    finding = Finding(found, min(merges, 2) + merges // _MASK_MERGES)
    if finding != self.findings.get(path, Finding()):
      self.findings = self.findings | {path: finding}
      if finding == Finding():
        del self.findings[path]
    if found == self.bounds.get(path, (None, None)):
      return
    logger.debug("learner %d keeps %r within %s", self._learner, path, found)
    self.bounds = self.bounds | {path: found}
    if found == (None, None):
      del self.bounds[path]

  def _get_bound(self, path: str, sign: int) -> float | None:
    bound, merges, _ = self._suspects.get((path, sign), _Suspect(0.0, 0))
    return sign * bound + 0.0 if merges >= _MERGES else None


def _is_clipped(merged: np.ndarray, stepped: np.ndarray, itemsize: int) -> bool:
  """Whether a step has brought values down to its maximum exactly."""
  margin, least = _EVIDENCE.get(itemsize, _WIDE_EVIDENCE)
  top = stepped.max()
  is_at_top = stepped == top
  # Master weights also put back a single extreme, or a constant tensor.
  if stepped.size > 1 and not 1 < is_at_top.sum() < stepped.size:
    return False
  return bool((merged[is_at_top] > top + margin * abs(top)).sum() >= least)


def _is_held(
  previous: np.ndarray, stepped: np.ndarray, *, was_clipped: bool
) -> bool:
  """Whether values that have differed are equal at the maximum, or stay so."""
  is_at_top = stepped == stepped.max()
  if not 1 < is_at_top.sum() < stepped.size:
    return False
  return was_clipped or bool(np.ptp(previous[is_at_top]) > 0)

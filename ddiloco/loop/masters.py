"""Notices master weights that the merges do not reach.

The check samples one tensor around a write, which is the join or a merge. The
next step has gone back if it ends at the values from before the write, although
the write was much larger than the steps.

That alone proves nothing, because a solver also returns to its own solution. So
it only causes a warning. The loop is ended if it also holds a copy of the
tensor, which the write has left stale. That copy must be in an optimizer, or
have more precision than the tensor. The learner sees no step after that.

If every step is merged, a step may just make up for the write. So only the join
can then be checked.

The pauses between comparisons grow. With JAX, each waits for the devices. On
CUDA only the join's does, and the others are made two steps late.
"""

import collections
import math
from collections.abc import Iterable, Iterator, Mapping

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.live.log import logger
from ddiloco.loop.interfaces import InPlaceLeaf
from ddiloco.loop.leaves import Leaf, dtype_of
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.pending import DELAY_STEPS, Pending
from ddiloco.loop.sampling import Sample, count_writes, sample

_STEPS_IN_A_WRITE = 3
_VALUES_MIN = 8  # that a write must have changed
_ROUNDING = 1e-5  # A smaller share of their norm counts as no write.
_REMEDY = (
  "If your loop keeps master weights, pass those to ddiloco.join and "
  "island.step, and continue from what they return."
)


class MasterCheck(Observer):
  """Follows the largest tensor of the narrowest type."""

  def __init__(self, brought: Mapping[str, Leaf]) -> None:
    """Takes the merged leaves, before the join replaces them."""
    sizes = {k: (-dtype_of(x).itemsize, np.size(x)) for k, x in brought.items()}
    self._path = max(sizes, key=sizes.__getitem__)
    # The start and the end of the last step, and the values written after it.
    self._samples: list[Sample] = [sample(brought[self._path])] * 2
    self._leaf: Leaf = None  # before the learner's turn
    self._writes = self._comparisons = 0
    self._pause: float = 0  # in steps
    self._steps = 0
    # The samples that are yet to be compared, with the steps to do it in.
    self._due = collections.deque[tuple[int, list[Sample]]]()

  def note_join(self, leaves: Mapping[str, Leaf]) -> None:
    """Takes the leaves that the loop has got from the run."""
    self._samples.append(sample(leaves[self._path]))

  def before_step(self, step: LoopStep) -> None:
    """See `Observer`; raises `RuntimeError` for a stale copy."""
    self._steps += 1
    self._pause -= 1
    if self._pause < 0:
      self._note_step(step.leaves[self._path])
    while self._due and self._due[0][0] <= self._steps:
      if _has_gone_back(self._due.popleft()[1]):
        self._conclude(step.leaves[self._path], step.opt_state)

  def _note_step(self, leaf: Leaf) -> None:
    self._leaf, self._writes, end = leaf, count_writes(leaf), sample(leaf)
    if len(self._samples) == 3:
      is_late = self._comparisons > 0 and isinstance(end, Pending)
      due = self._steps + DELAY_STEPS * is_late
      self._due.append((due, [*self._samples, end]))
      self._pause = self._comparisons**2
      self._comparisons += 1
    self._samples = [] if self._pause > 0 else [*self._samples[-1:], end]

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    leaf, before, self._leaf = step.leaves[self._path], self._leaf, None
    is_written = leaf is not before or count_writes(leaf) != self._writes
    if self._samples and is_written:
      step_before = self._samples[:2] if len(self._samples) > 1 else []
      self._samples = [*step_before, sample(leaf)]

  def _conclude(self, leaf: Leaf, opt_state: object) -> None:
    if _has_copy(leaf, opt_state):
      raise RuntimeError(
        f"the loop has its own copy of {self._path!r}, and a step has "
        "continued from that instead of the run's values. So this learner "
        f"would undo the merges. {_REMEDY}"
      )
    self._pause, self._samples = math.inf, []
    self._due.clear()
    logger.warning(
      "a step has taken %r back to its values from before a merge or the "
      "join. That is normal for a solver, but any other loop then learns "
      "nothing from its peers, and spoils the final model. %s",
      self._path,
      _REMEDY,
    )


def _has_gone_back(samples: list[Sample]) -> bool:
  arrays = jax.device_get(samples)
  if len({x.shape for x in arrays}) > 1:  # A sharding has changed.
    return False
  values = np.array(arrays, np.float64)
  start, old, new, end = values[:, values[1] != values[2]]
  write, least = math.dist(old, new), _ROUNDING * math.hypot(*old)
  steps = math.dist(start, old), math.dist(old, end)
  is_large = all(_STEPS_IN_A_WRITE * x < write for x in steps)
  return is_large and least < write < math.inf and len(old) >= _VALUES_MIN


def _has_copy(leaf: Leaf, opt_state: object) -> bool:
  """Whether an array of the optimizer, or a finer one, rounds to the leaf."""
  if isinstance(leaf, InPlaceLeaf):
    return leaf.has_stale_copy()
  own, dtype = np.asarray(sample(leaf), np.float64), dtype_of(leaf)

  def sample_alike(arrays: Iterable[Leaf]) -> Iterator[np.ndarray]:
    fitting = (x for x in arrays if getattr(x, "shape", None) == leaf.shape)
    samples = (np.asarray(sample(x)) for x in fitting if x is not leaf)
    return (x for x in samples if x.shape == own.shape and own.any())

  held = sample_alike(jax.tree.leaves(opt_state))
  finer = sample_alike(x for x in jax.live_arrays() if x.dtype == np.float32)
  precision = float(jnp.finfo(dtype).eps)
  return any(np.allclose(x, own, precision, 0) for x in held) or any(
    (x.astype(dtype) == own).all() and (x != own).any() for x in finer
  )

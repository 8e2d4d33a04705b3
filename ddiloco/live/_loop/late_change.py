"""Notices weights that a script changes in place after its last step.

Early stopping and moving averages do that. The last updates are encoded from
the script's own tensors, and would send such a change as if it were training.

A few values of every tensor are kept after each step, on the tensor's device.
PyTorch's version counters would not do: they miss a change through `.data`, and
count a swap that is undone. A change that misses all samples goes unnoticed.
JAX's arrays never change, so they are not sampled.
"""

import functools
from collections.abc import Callable

import numpy as np

from ddiloco.live._loop.in_place import InPlaceModel
from ddiloco.live._loop.leaves import Leaves, Shape
from ddiloco.live.log import logger

REASON = "its weights were changed after its last step"
_VALUES_MAX = 16  # of each tensor


@functools.cache
def plan_line(shape: Shape, strides: Shape) -> tuple[tuple[int], tuple[int]]:
  """Returns the shape and the strides of a line across a tensor."""
  count = min(max(shape, default=1), _VALUES_MAX) * all(shape)
  steps = [(size - 1) // max(count - 1, 1) for size in shape]
  return (count,), (max(int(np.dot(steps, strides)), 0),)


class ChangeCheck:
  """Compares the merged leaves with those that the learner has handed back."""

  def __init__(self, model: InPlaceModel | None) -> None:
    self._model = model
    self._read: Callable[[], bytes] | None = None

  def note(self, leaves: Leaves, merged: list[str]) -> None:
    """Takes the leaves as they are now, without waiting for a device."""
    self._read = self._sample(leaves, merged)

  def has_changed(self, leaves: Leaves, merged: list[str]) -> bool:
    """Whether the leaves differ from those that were noted."""
    before = self._read
    return before is not None and before() != self._sample(leaves, merged)()

  def _sample(self, leaves: Leaves, merged: list[str]) -> Callable[[], bytes]:
    if self._model is not None:
      return self._model.sample([leaves[name] for name in merged])
    arrays = [x for name in merged if isinstance(x := leaves[name], np.ndarray)]
    data = b"".join(
      x.flat[:: x.size // _VALUES_MAX | 1].tobytes() for x in arrays
    )
    return lambda: data


def warn(learner: int | None, *, loses_steps: bool) -> None:
  """Says that the run's parameters replace weights that the script chose."""
  logger.warning(
    "learner %s's weights were changed after its last island.step, as by early "
    "stopping or a moving average. The run's parameters replace them. The "
    "change is not sent%s. To keep your weights, load them after the block and "
    "after island.final_params().",
    learner,
    ", and neither are the steps since its last updates" * loses_steps,
  )

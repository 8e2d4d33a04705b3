"""Lets a user's loop run one step ahead of its devices, and no further.

The loop can then load a batch while the devices work. Without a limit, a
learner would take its rate of dispatch for its speed, and send its updates far
too early.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.live._loop.leaves import Leaf, Leaves, dtype_of, on_device
from ddiloco.report import _same_batches

# A learner's first steps are waited for: they may compile, and its estimate of
# the step time starts from them.
_WAITED_STEPS = 5
_NUMBERS = (jax.Array, np.ndarray, np.generic, int, float)


def metrics_of(loss: Any) -> dict[str, Leaf]:
  """The argument `loss` of a step, by name; `TypeError` if it is no number."""
  if loss is None:
    return {}
  named = dict(loss) if isinstance(loss, Mapping) else {"loss": loss}
  for name, value in named.items():
    if isinstance(value, _NUMBERS):
      dtype = dtype_of(value)
      kinds = jnp.floating, jnp.integer, jnp.bool_
      if np.size(value) and any(jnp.issubdtype(dtype, x) for x in kinds):
        continue
    try:
      named[name] = float(value)
    except (TypeError, ValueError) as error:
      raise TypeError(
        f"loss has {name!r} as {value!r:.80}. Give a number, an array of "
        "numbers to average, or a dict of these with the key 'loss'."
      ) from error
  return {str(name): value for name, value in named.items()}


class DispatchLimiter:
  """Waits for the step before the one that is handed in."""

  def __init__(self, wait: Callable[[jax.Array], Any]) -> None:
    """Takes the function that waits for an array."""
    self._wait, self._steps = wait, 0
    self.marker: jax.Array | None = None  # is ready when the newest step is
    self._metrics: dict[str, Leaf] = {}
    self._first_losses: list[float] | None = []  # None: they have been taken

  def step(
    self, before: Leaves, after: Leaves, metrics: dict[str, Leaf]
  ) -> dict[str, float]:
    """Returns the step's metrics, or the previous ones if it is not done."""
    marker = _marker(before, after)
    self._steps += 1
    is_early = self._steps <= _WAITED_STEPS
    if (awaited := marker if is_early else self.marker) is not None:
      self._wait(awaited)
    newest = self._metrics | {
      name: value
      for name, value in metrics.items()
      if is_early or name not in self._metrics or _is_ready(value)
    }
    means = {name: self._mean(newest[name]) for name in metrics}
    if self._first_losses is not None and "loss" in self._metrics:
      if (loss := self._mean(self._metrics["loss"])) is not None:
        self._first_losses.append(loss)
    self.marker, self._metrics = marker, metrics
    return {name: x for name, x in means.items() if x is not None}

  def take_first_losses(self) -> list[float] | None:
    """Returns the first steps' losses, once, when there are enough of them.

    Unlike the metrics that `step` returns, they do not depend on the timing.
    """
    losses = self._first_losses
    if losses is None or len(losses) < _same_batches.STEPS:
      return None
    self._first_losses = None
    return losses[: _same_batches.STEPS]

  def _mean(self, value: Leaf) -> float | None:
    if isinstance(value, jax.Array):
      if value.is_deleted():  # a later step has donated it
        return None
      self._wait(value)
      if not (value.is_fully_addressable or value.is_fully_replicated):
        value = [np.asarray(shard.data) for shard in value.addressable_shards]
    return float(np.asarray(value, np.float64).mean())


def _is_ready(value: Leaf) -> bool:
  return not hasattr(value, "is_ready") or value.is_ready()


def _marker(before: Leaves, after: Leaves) -> jax.Array | None:
  """A scalar that is ready when the step is; the next step cannot donate it.

  A step's results come together, so the last new one stands for them all.
  """
  for name, leaf in reversed(after.items()):
    is_new = leaf is not before[name] and isinstance(leaf, jax.Array)
    if is_new and leaf.size and jnp.issubdtype(leaf.dtype, jnp.floating):
      alone = leaf.sharding.num_devices == 1
      return _corner(on_device(leaf if alone else leaf.addressable_data(0)))
  return None


@jax.jit
def _corner(array: jax.Array) -> jax.Array:
  return jax.lax.slice(array, (0,) * array.ndim, (1,) * array.ndim)

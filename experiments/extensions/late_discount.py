"""Merge weights: a discount for the update of a learner that has missed merges.

By default, such a learner keeps its steps and sends them later. Its update then
has more steps than there were rounds since the tensor's last merge, although
its age is 0. An update without such extra steps keeps its weight.
"""

from collections.abc import Mapping

import jax
import jax.numpy as jnp

from ddiloco.extensions import MergeContext, Tensor


class LateDiscount:
  """Divides each weight by (1 + missed merges) ** `options.power`."""

  def __init__(self, options: Mapping[str, float]) -> None:
    self._power = options.get("power", 1.0)

  def init(self, tensor: Tensor) -> jax.Array:
    """The state is the round of the tensor's last merge."""
    return jnp.zeros((), jnp.int32)

  def update(
    self, weights: jax.Array, last_round: jax.Array, context: MergeContext
  ) -> tuple[jax.Array, jax.Array, dict[str, jax.Array]]:
    """The weights are not normalised again, so a late round moves less."""
    intervals = context.steps / (context.round - last_round)
    missed = jnp.maximum(intervals - 1, 0)
    figures = {"missed": missed.max()}
    return weights / (1 + missed) ** self._power, context.round, figures

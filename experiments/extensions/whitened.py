"""A merge rule: RDA, divided on both sides by the spread of the updates."""

import math
from collections.abc import Mapping

import jax
import jax.numpy as jnp

from ddiloco.extensions import MergeContext, Tensor

_MEMORY, _DAMPING, _TINY = 0.8, 0.01, 1e-30
_State = tuple[jax.Array, ...]


class Whitened:
  """Keeps two covariances for each matrix. Vectors get plain RDA."""

  def __init__(self, options: Mapping[str, object]) -> None:
    """It has no options."""

  def init(self, tensor: Tensor) -> _State:
    """Returns empty covariances of the rows and of the columns."""
    return tuple(jnp.zeros((n, n)) for n in _find_sides(tensor.shape))

  def update(
    self,
    updates: jax.Array,
    weights: jax.Array,
    state: _State,
    context: MergeContext,
  ) -> tuple[jax.Array, _State]:
    """Whitens the mean direction, and gives it the mean norm."""
    shape = updates.shape[1:]
    matrices = updates.reshape(len(updates), *(_find_sides(shape) or (1, -1)))
    norms = _measure_norms(matrices)
    units = matrices / norms
    merged = jnp.tensordot(weights, units, 1)
    if state:
      rows = jnp.einsum("m,mic,mjc->ij", weights, units, units)
      columns = jnp.einsum("m,mri,mrj->ij", weights, units, units)
      state = _MEMORY * state[0] + rows, _MEMORY * state[1] + columns
      merged = _invert_root(state[0]) @ merged @ _invert_root(state[1])
    merged *= jnp.tensordot(weights, norms, 1) / _measure_norms(merged)
    return merged.reshape(shape), state


def _find_sides(shape: tuple[int, ...]) -> tuple[int, ...]:
  """Returns the squarest matrix that a tensor can be read as, if any."""
  cuts = range(1, len(shape))
  sides = [(math.prod(shape[:i]), math.prod(shape[i:])) for i in cuts]
  return max(sides, key=min, default=())


def _measure_norms(matrices: jax.Array) -> jax.Array:
  return jnp.sqrt(jnp.sum(matrices**2, (-2, -1), keepdims=True) + _TINY)


def _invert_root(covariance: jax.Array) -> jax.Array:
  values, vectors = jnp.linalg.eigh(covariance)
  scales = (jnp.abs(values) / (values.max() + _TINY) + _DAMPING) ** -0.5
  return jnp.asarray((vectors * scales[None]) @ vectors.T)

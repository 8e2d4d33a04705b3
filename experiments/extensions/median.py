"""A merge rule: the coordinate-wise median, which ignores a stray learner."""

import jax
import jax.numpy as jnp


def median(updates: jax.Array, weights: jax.Array) -> jax.Array:
  """Merges the updates f32[M, *shape] of one tensor; all count equally."""
  return jnp.median(updates, axis=0)

"""A schedule: a linear warm-up, then the inverse square root of the clock."""

import jax
import jax.numpy as jnp

from ddiloco.config import InnerConfig


def inverse_sqrt(inner: InnerConfig, clock: jax.Array) -> jax.Array:
  """Peaks at `inner.warmup`; starts at `inner.final_fraction` of the peak."""
  time = clock / float(max(inner.warmup, 1))
  rise = inner.final_fraction + (1 - inner.final_fraction) * time
  return inner.learning_rate * jnp.where(time < 1, rise, jax.lax.rsqrt(time))

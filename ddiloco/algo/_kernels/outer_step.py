"""The program that applies an outer optimizer to a merged gradient."""

import functools
from collections.abc import Callable

import jax
import optax


@functools.cache
def jit_step(
  tx: optax.GradientTransformation,
) -> Callable[..., tuple[optax.Params, optax.OptState]]:
  """Jitted: (params, state, merged, round) -> (params, state)."""
  tx = optax.with_extra_args_support(tx)

  @jax.jit
  def step(
    params: optax.Params,
    state: optax.OptState,
    merged: optax.Updates,
    round: jax.Array,
  ) -> tuple[optax.Params, optax.OptState]:
    updates, state = tx.update(merged, state, params, round=round)
    return optax.apply_updates(params, updates), state

  return step

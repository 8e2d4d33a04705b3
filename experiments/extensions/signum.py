"""An inner optimizer: Signum, the sign of the gradient's momentum."""

import jax
import jax.numpy as jnp
import optax

from ddiloco.config import InnerConfig


def signum(
  inner: InnerConfig, axes: optax.Params
) -> optax.GradientTransformation:
  """Follows `inner.momentum`, and treats all tensors alike."""
  return optax.chain(
    optax.trace(inner.momentum),
    optax.stateless(lambda updates, _: jax.tree.map(jnp.sign, updates)),
  )

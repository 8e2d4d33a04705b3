"""An outer optimizer that turns stale outer gradients towards its momentum.

After HeLoCo (arXiv 2606.00271), without its look-ahead start and with
constants of our own. It also shows what `outer.name=module:function` takes.
"""

import jax
import jax.numpy as jnp
import optax

from ddiloco.config import OuterConfig

_ALIGNED = 0.2  # the cosine from which a tensor stays as it is
_TINY = 1e-12


def turned(gradient: jax.Array, mean: jax.Array) -> jax.Array:
  """A tensor, corrected by the running mean of those before it."""
  length, usual = (optax.tree.norm(x) + _TINY for x in (gradient, mean))
  own, ahead = gradient / length, mean / usual
  cosine, trust = jnp.sum(own * ahead), length / (length + 3 * usual)
  shrunk = own + 0.5 * trust * cosine**2 * ahead
  mixed = own + trust * (1 - cosine) * (ahead - own)
  mixed /= optax.tree.norm(mixed) + _TINY
  corrected = length * jnp.where(cosine < 0, shrunk, mixed)
  return jnp.where((cosine >= _ALIGNED) | ~mean.any(), gradient, corrected)


def make(config: OuterConfig) -> optax.GradientTransformation:
  """Nesterov's momentum, of corrected outer gradients."""
  sgd = optax.sgd(config.learning_rate, config.momentum, nesterov=True)

  def update(gradients, state, params=None):
    mean = optax.tree.scale(1 - config.momentum, state[0].trace)
    return sgd.update(jax.tree.map(turned, gradients, mean), state, params)

  return optax.GradientTransformation(sgd.init, update)

"""A codec: int8 codes with one scale for each row of a tensor."""

import jax
import jax.numpy as jnp

from ddiloco.config import CodecConfig

Payload = tuple[jax.Array, jax.Array]


class RowInt8:
  """Follows `codec.rounding`."""

  def __init__(self, codec: CodecConfig) -> None:
    self._stochastic = codec.rounding == "stochastic"

  def encode(self, x: jax.Array, key: jax.Array) -> Payload:
    """The codes, and the scales of their rows."""
    x = jnp.atleast_1d(x)
    scales = jnp.max(jnp.abs(x), axis=-1, keepdims=True) / 127
    offset = jax.random.uniform(key, x.shape) if self._stochastic else 0.5
    codes = jnp.floor(x / jnp.where(scales > 0, scales, 1) + offset)
    return jnp.clip(codes, -127, 127).astype(jnp.int8), scales

  def decode(self, payload: Payload, shape: tuple[int, ...]) -> jax.Array:
    """One product for each value, so every device gets the same bits."""
    codes, scales = payload
    return (codes * scales).reshape(shape)

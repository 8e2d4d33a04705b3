"""Literal readings of two of the paper's ablations, as extensions."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp

from ddiloco.config import CodecConfig

if TYPE_CHECKING:
  from ddiloco.extensions import CloseRule

Payload = tuple[jax.Array, jax.Array]


def close_at_quorum(options: Mapping[str, object]) -> "CloseRule":
  """Returns a rule that waits neither for the pace nor for a grace window."""
  return lambda round: True


class Ternary:
  """The symmetric 2-bit integers -1, 0 and 1, times a tensor's largest value.

  It is for measuring the loss, so it does not pack its codes.
  """

  def __init__(self, codec: CodecConfig) -> None:
    """Ignores the settings."""

  def encode(self, x: jax.Array, key: jax.Array) -> Payload:
    """Returns the codes and their scale."""
    scale = jnp.max(jnp.abs(x))
    return jnp.round(x / jnp.where(scale > 0, scale, 1)).astype(jnp.int8), scale

  def decode(self, payload: Payload, shape: tuple[int, ...]) -> jax.Array:
    """Returns the values that the codes stand for."""
    codes, scale = payload
    return codes * scale

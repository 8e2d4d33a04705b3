"""Encodes and adds outer steps on a CPU, as tensors with one axis.

A codec's blocks ignore a tensor's rows. Where the last axis is no multiple of
the block size, XLA's CPU code divides for the index of every value and is not
vectorized. Here a codec sees flat tensors, and results get their shapes as
NumPy views, which costs nothing.

The results have the bits that `downlink` gives, for every codec that does not
need a tensor's shape.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo import coders
from ddiloco.algo.codecs import Codec, Payload, Residual
from ddiloco.algo.coders import Array, Part, flushed

Tensors = tuple[Array, ...]


def _decode(codec: Codec, part: Part, size: int) -> jax.Array:
  """The values as their codes lie, or flat if padding has to be cut off."""
  values = codec.coder.values(part, (size,))
  return values if values.size == size else coders.joined(values, (size,))


def encode(codec: Codec, steps: Tensors, words: Array, true: Array) -> Payload:
  """The payload of steps, by a codec without error feedback; in a jit.

  If XLA fuses an encoding with its decoding, the code takes ten times as long.
  It removes optimization barriers before it fuses, but it keeps a branch on an
  argument of the program. `true` must be such an argument.
  """

  def run(tensors: Tensors) -> Payload:
    return codec.encode((), tensors, words)[0]

  def skip(tensors: Tensors) -> Payload:
    specs = codec.payload_spec(tuple(x.shape for x in tensors))
    return jax.tree.map(jnp.zeros_like, specs)

  return jax.lax.cond(true, run, skip, tuple(x.reshape(-1) for x in steps))


@functools.partial(jax.jit, static_argnums=0)
def apply_payload(
  codec: Codec, params: Tensors, payload: Payload, steps: Tensors
) -> tuple[Tensors, Residual]:
  """Adds a payload to parameters, and subtracts it from `steps`, if any.

  The results are shaped as the codes lie.
  """
  sums, errors = [], []
  for i, (x, part) in enumerate(zip(params, payload, strict=True)):
    decoded = _decode(codec, part, x.size)
    old = jnp.reshape(x, decoded.shape)
    sums.append(flushed(flushed(old) + flushed(decoded)))
    if steps:
      error = steps[i].reshape(decoded.shape) - decoded
      errors.append(jnp.where(jnp.isfinite(error), error, 0.0))
  return tuple(sums), tuple(errors)


def added(codec: Codec, params: Tensors, payload: Payload) -> Tensors:
  """The parameters after an encoded step."""
  sums, _ = apply_payload(codec, params, payload, ())
  pairs = zip(sums, params, strict=True)
  return tuple(np.asarray(new).reshape(old.shape) for new, old in pairs)

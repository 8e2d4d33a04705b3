"""The way down: new parameters as encoded outer steps.

The syncer encodes what an outer step changes, plus what earlier encodings
left out, and takes the decoded value as its own truth. Whoever holds the
version before adds the same value to the same parameters: all copies stay
identical in every bit, on any mesh. Products of codes and scales are exact
(see `coders`), so a compiler may fuse them with the addition; subnormals,
which some processors flush, are 0.
"""

import functools
from collections.abc import Callable

import jax

from ddiloco.algo import codecs, compiling, payload_bytes
from ddiloco.algo.block_rows import BlockRows
from ddiloco.algo.codecs import Codec, Payload, Residual
from ddiloco.algo.coders import Array, flushed
from ddiloco.algo.fragments import Layout

Params = tuple[Array, ...]  # f32 tensors of one fragment.


@functools.cache
def step_encoder(
  codec: Codec,
) -> Callable[[Residual, Params, Params, Array], tuple[Payload, Residual]]:
  """Jitted: (residual, old, new, words) -> (payload, next residual)."""

  def encode(residual, old, new, words):
    rows = BlockRows(codec, tuple(x.shape for x in old), None)
    return rows.encode(residual, rows.subtract(new, old), words)

  return compiling.choose_jit(codec)(encode)


@functools.cache
def step_adder(
  codec: Codec, shardings: tuple[jax.sharding.Sharding, ...] | None = None
) -> Callable[[Params, Payload], tuple[jax.Array, ...]]:
  """Jitted: (parameters, payload) -> the parameters after that step."""
  if not compiling.is_divided(shardings):
    return _jit_adder(codec, shardings)

  def list_calls(params, payload):
    return [
      (_jit_adder(codec, shardings and shardings[i : i + 1]), ((x,), (part,)))
      for i, (x, part) in enumerate(zip(params, payload, strict=True))
    ]

  return compiling.Divided(list_calls)


@functools.cache
def _jit_adder(
  codec: Codec, shardings: tuple[jax.sharding.Sharding, ...] | None
) -> jax.stages.Wrapped:
  def add(params, payload):
    rows = BlockRows(codec, tuple(x.shape for x in params), shardings)
    return rows.combine(_add_flushed, params, payload)

  return compiling.choose_jit(codec)(add, out_shardings=shardings)


def _add_flushed(x: jax.Array, y: jax.Array) -> jax.Array:
  return flushed(flushed(x) + flushed(y))


class Downlink:
  """How steps are added to parameters, on this host's CPU."""

  def __init__(self, codec: Codec, layout: Layout):
    """Takes how steps are encoded and what the fragments are."""
    self.codec = codec
    self._shapes = [layout.shapes(p) for p in range(layout.num_fragments)]

  def payload_bytes(self, p: int, data: bytes = b"") -> int:
    """Size of the step of fragment p that `data` begins with; else the most."""
    return payload_bytes.measure(self.codec, self._shapes[p], data)

  def count_cheap_steps(self, p: int) -> int:
    """How many steps of fragment p are no larger than a version in full."""
    full_bytes = codecs.num_bytes(codecs.f32_specs(self._shapes[p]))
    return full_bytes // max(self.payload_bytes(p), 1)

  def unpack(self, p: int, payload: bytes) -> Payload:
    """The arrays of an encoded step; `ValueError` if it is none."""
    return payload_bytes.unpack(self.codec, self._shapes[p], payload)

  def add(self, p: int, params: bytes, payload: bytes) -> bytes:
    """The version after a step; `ValueError` if that does not fit."""
    tensors = codecs.unpack(codecs.f32_specs(self._shapes[p]), params)
    step = self.unpack(p, payload)
    # An accelerator would queue this behind a train step.
    with jax.default_device(compiling.host_device()):
      return codecs.to_bytes(step_adder(self.codec)(tensors, step))

"""Users' merge rules, which see all updates of a tensor at once.

Updates are decoded for one tensor at a time. Beyond what the built-in rules
need, a round then takes M copies of a fragment's largest tensor in f32, and the
rule's own temporary arrays.
"""

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo.codecs import Codec
from ddiloco.algo.coders import Array, Part, Shape
from ddiloco.config import ConfigError


class OwnRule(NamedTuple):
  """A user's rule; see `ddiloco.extensions.MergeRule`."""

  setting: str  # the key and its value, for messages
  apply: Callable[[jax.Array, jax.Array], jax.Array]


def merged(
  rule: OwnRule,
  codec: Codec,
  shape: Shape,
  parts: Sequence[Part],
  weights: Sequence[float],
) -> jax.Array:
  """A tensor's outer gradient; `ConfigError` if the rule makes it infinite.

  It waits for the result, so that only one tensor is decoded at a time.
  """
  shares = np.array(weights, np.float32)
  result: jax.Array
  result, finite = _kernel(rule, codec, shape)(tuple(parts), shares)
  decoded = (codec.coder.decode(part, shape) for part in parts)
  if not finite and all(np.isfinite(x).all() for x in decoded):
    raise ConfigError(
      f"{rule.setting} gives values that are not finite for {len(parts)} "
      f"finite updates of shape {shape}. The round is not committed. Correct "
      "the rule, and resume the run."
    )
  return result


def compile_rule(
  rule: OwnRule, codec: Codec, shape: Shape, count: int
) -> jax.stages.Compiled:
  """Compiles the merge of `count` updates."""
  parts = codec.payload_spec((shape,)) * count
  weights = jax.ShapeDtypeStruct((count,), np.float32)
  return _kernel(rule, codec, shape).lower(parts, weights).compile()


@functools.cache
def working_bytes(rule: OwnRule, codec: Codec, shape: Shape, count: int) -> int:
  """The temporary memory for merging `count` updates, as XLA allocates it."""
  analysis = compile_rule(rule, codec, shape, count).memory_analysis()
  return int(analysis.temp_size_in_bytes) if analysis else 0


@functools.cache
def _kernel(rule: OwnRule, codec: Codec, shape: Shape) -> jax.stages.Wrapped:
  """Jitted: (parts, weights) -> the merged tensor, and whether it is finite."""

  def merge(parts: Sequence[Part], weights: Array) -> tuple[Array, Array]:
    updates = jnp.stack([codec.coder.decode(part, shape) for part in parts])
    result = rule.apply(updates, jnp.asarray(weights))
    return result, jnp.all(jnp.isfinite(result))

  return jax.jit(merge)

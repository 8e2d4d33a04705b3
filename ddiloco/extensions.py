"""The interfaces of the functions that a config can name as `module:function`.

  merge.rule, merge.embedding_rule   MergeRule
  codec.up, codec.down               CodecFactory, which returns a TensorCodec
  inner.name                         InnerOptimizer
  inner.schedule                     Schedule
  outer.name                         OuterOptimizer

Nothing has to inherit from these protocols, or to import them. Whatever takes
arrays is traced by `jax.jit`, and must have no side effects.
"""

from typing import Any, Protocol, TypeVar

import jax
import optax

from ddiloco.config import CodecConfig, InnerConfig, OuterConfig

__all__ = [
  "CodecFactory",
  "InnerOptimizer",
  "MergeRule",
  "OuterOptimizer",
  "Schedule",
  "TensorCodec",
]

_Payload = TypeVar("_Payload")


class MergeRule(Protocol):
  """Merges a round's updates of one tensor into its outer gradient."""

  def __call__(self, updates: jax.Array, weights: jax.Array, /) -> jax.Array:
    """The outer gradient f32[*shape], which must be finite.

    Args:
      updates: f32[M, *shape], each the previous version minus a learner's
        parameters. M is at least 1, and differs from round to round.
      weights: f32[M], which sum to 1 and grow with each update's tokens.
    """


class TensorCodec(Protocol[_Payload]):
  """Compresses one tensor. Error feedback is applied around it."""

  def encode(self, x: jax.Array, key: jax.Array, /) -> _Payload:
    """The payload of an f32 tensor: a pytree of integer or float arrays.

    Their shapes and dtypes may depend only on the shape of `x`. `key` is the
    only source of randomness, and is new for each tensor, learner and round.
    """

  def decode(self, payload: _Payload, shape: tuple[int, ...], /) -> jax.Array:
    """The tensor f32[shape] that a payload stands for.

    The payload has the shapes and dtypes that `encode` gives, but may have any
    values, since it comes from another process. As `codec.down`, the result
    must have the same bits on every device.
    """


class CodecFactory(Protocol):
  """Builds the codec of one direction."""

  def __call__(self, codec: CodecConfig, /) -> TensorCodec[Any]:
    """Takes the config's `codec` group."""


class InnerOptimizer(Protocol):
  """Builds the built-in model's optimizer."""

  def __call__(
    self, inner: InnerConfig, axes: optax.Params, /
  ) -> optax.GradientTransformation:
    """A transformation like `optax.scale_by_adam`, without a learning rate.

    Its input is the clipped gradient. Weight decay is added to its output,
    which is then multiplied by the learning rate and subtracted.

    Args:
      inner: the config's `inner` group.
      axes: a pytree like the trained parameters, with the names of each one's
        axes, such as "layer width hidden".
    """


class Schedule(Protocol):
  """The built-in model's learning rate over time."""

  def __call__(self, inner: InnerConfig, clock: jax.Array, /) -> jax.Array:
    """The learning rate itself, a finite scalar that is not negative.

    Args:
      inner: the config's `inner` group, with the values that the run was
        steered to.
      clock: an f32 scalar that counts units of `inner.clock` from 0.
    """


class OuterOptimizer(Protocol):
  """Builds the optimizer that the syncer applies to each fragment."""

  def __call__(self, outer: OuterConfig, /) -> optax.GradientTransformation:
    """A transformation like `optax.sgd`, with its learning rate."""

"""Decides on the devices whether a step is skipped.

The built-in step skips a gradient that is not finite. After eight such steps in
a row, or if no step has been finite yet, the learner treats its updates as
non-finite, because they would dilute the merge with zeros.

A step is skipped with `lax.cond`, with the update as its true branch.
`jnp.where` and the swapped branches both need more temporary memory. The
history for spikes is optimizer state, so that a replay skips the same steps.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp

from ddiloco.engine._learner import skips

Tree = TypeVar("Tree")
# The mean follows about this many steps, and judges none until it has as many.
_WINDOW = 20


class NormHistory(NamedTuple):
  """The gradient norms against which a spike is measured."""

  mean: jax.Array  # f32, a moving average
  length: jax.Array  # int32, the norms in it, up to the window


class WithHistory(NamedTuple):
  """The optimizer state of a run that skips spikes.

  Other runs keep the plain optimizer state, as their checkpoints have it.
  """

  moments: Any
  norms: NormHistory


class Verdict(NamedTuple):
  """Why a step is skipped, as boolean scalars; at most one is true."""

  nonfinite: jax.Array
  spike: jax.Array

  def apply(self, update: Callable[[Tree], Tree], state: Tree) -> Tree:
    """The state after the update, or as it is if the step is skipped.

    In this form XLA updates the state in place. It copies the moments if the
    branches are swapped, or if `jnp.where` selects between old and new arrays.
    """
    is_sound = ~(self.nonfinite | self.spike)
    result: Tree = jax.lax.cond(is_sound, update, lambda same: same, state)
    return result

  def to_metrics(self) -> dict[str, jax.Array]:
    """The metrics from which a learner counts its skipped steps."""
    return {
      skips.NONFINITE: self.nonfinite.astype(jnp.float32),
      skips.SPIKE: self.spike.astype(jnp.float32),
    }


def start_history() -> NormHistory:
  """A history without any norm."""
  return NormHistory(jnp.zeros((), jnp.float32), jnp.zeros((), jnp.int32))


def split_state(inner: Any) -> tuple[Any, NormHistory | None]:
  """The optimizer's own state, and the history if the run keeps one."""
  if isinstance(inner, WithHistory):
    return inner.moments, inner.norms
  return inner, None


def join_state(moments: Any, history: NormHistory | None) -> Any:
  """The inverse of `split_state`."""
  return moments if history is None else WithHistory(moments, history)


def judge(
  loss: jax.Array, norm: jax.Array, history: NormHistory | None, factor: float
) -> tuple[Verdict, NormHistory | None]:
  """The verdict on a step with this gradient norm, and the history after it.

  A spike enters the mean as if it were at the limit. So one spike barely moves
  the limit, but a lasting rise of the norms cannot stop training.
  """
  finite = jnp.isfinite(loss) & jnp.isfinite(norm)
  if history is None:
    return Verdict(~finite, jnp.zeros((), bool)), None
  limit = jnp.where(history.length < _WINDOW, jnp.inf, factor * history.mean)
  length = jnp.minimum(history.length + 1, _WINDOW)
  mean = history.mean + (jnp.minimum(norm, limit) - history.mean) / length
  # A batch without targets has no gradient, and says nothing about the scale.
  counts = finite & (norm > 0)
  after = NormHistory(
    jnp.where(counts, mean, history.mean),
    jnp.where(counts, length, history.length),
  )
  return Verdict(~finite, finite & (norm > limit)), after

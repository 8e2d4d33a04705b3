"""Keeps a tensor's range and precision through a merge.

A merge in float32 would take two things from a tensor: the range to which its
steps clip it, and the precision of float64. For each, a function takes the leaf
before the merge, and returns what repairs it afterwards. A bound is not
enforced if the last step has ended beyond it. So the clipping is what the next
step would do, and an update holds nothing else than without it.
"""

from collections.abc import (
  Callable,
  Sequence,
)

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Sharding

from ddiloco.loop.interfaces import Index, InPlaceLeaf
from ddiloco.loop.leaves import Form, Leaf, from_home, moved, to_home

Range = tuple[float | None, float | None]  # None: there is no such bound
Mend = Callable[[Leaf], Leaf]


def keep_range(leaf: Leaf, form: Form, home: Sharding, bounds: Range) -> Mend:
  """For a leaf that a merge replaces. Nothing waits for the devices."""
  if form.sharding is None:
    on_host = _select_on_host(leaf, bounds)
    return lambda new: _in_host_form(np.clip(new, *on_host), form)
  kept = _select(to_home(leaf, form, home), _to_array(bounds))

  def clip(new: Leaf) -> Leaf:
    return from_home(moved(_clip(to_home(new, form, home), kept), home), form)

  return clip


def keep_range_in_place(
  leaf: InPlaceLeaf, pieces: Sequence[Index], bounds: Range
) -> Mend:
  """For a leaf of which a merge overwrites these pieces."""
  low, high = _to_array(bounds).tolist()
  clips = [leaf.keep_range(index, low, high) for index in pieces]

  def clip(new: Leaf) -> Leaf:
    for clip_piece in clips:
      clip_piece()
    return new

  return clip


def keep_precision(leaf: Leaf, form: Form, home: Sharding) -> Mend:
  """Lets the steps of a float64 leaf add up until float32 can show them."""
  if form.sharding is None:
    with np.errstate(all="ignore"):
      lost = np.asarray(leaf) - np.asarray(leaf, np.float32)
    lost = np.where(np.isfinite(lost), lost, 0)
    return lambda new: _in_host_form(np.asarray(new, np.float32) + lost, form)
  rest = _find_rest(to_home(leaf, form, home))

  def add(new: Leaf) -> Leaf:
    exact = _add_rest(to_home(new, form, home), rest)
    return from_home(moved(exact, home), form)

  return add


def _in_host_form(values: np.ndarray, form: Form) -> Leaf:
  values = np.asarray(values, form.dtype)
  return values if form.kind is np.ndarray else form.kind(values)


def _to_array(bounds: Range) -> np.ndarray:
  low, high = bounds
  ends = -np.inf if low is None else low, np.inf if high is None else high
  return np.array(ends, np.float32)


def _select_on_host(leaf: Leaf, bounds: Range) -> tuple[float, float]:
  """Returns the bounds that the values keep, and infinity for the others."""
  values = np.asarray(leaf, np.float32)
  low, high = _to_array(bounds).tolist()
  return (
    low if values.min() >= low else -np.inf,
    high if values.max() <= high else np.inf,
  )


@jax.jit
def _select(tensor: jax.Array, bounds: jax.Array) -> jax.Array:
  values, (low, high) = tensor.astype(jnp.float32), bounds
  low = jnp.where(values.min() >= low, low, -jnp.inf)
  return jnp.stack([low, jnp.where(values.max() <= high, high, jnp.inf)])


@jax.jit
def _clip(tensor: jax.Array, bounds: jax.Array) -> jax.Array:
  return jnp.clip(tensor, *bounds.astype(tensor.dtype))


@jax.jit
def _find_rest(tensor: jax.Array) -> jax.Array:
  rest = tensor - _round(tensor)
  return jnp.where(jnp.isfinite(rest), rest, 0)


@jax.jit
def _add_rest(tensor: jax.Array, rest: jax.Array) -> jax.Array:
  return _round(tensor) + rest


def _round(tensor: jax.Array) -> jax.Array:
  """Rounds to float32. A compiler may drop two casts, but not this."""
  return jax.lax.reduce_precision(tensor, exponent_bits=8, mantissa_bits=23)

"""Gradient accumulation: a batch's gradient as a sum over microbatches.

With gradient accumulation, the balance loss of experts is a mean over the
microbatches. The exact one would need a second forward pass.

That loss is computed for each part and weighted by its tokens, so it asks for
balance within fewer sequences.
"""

from collections.abc import Callable
from typing import TypeVar

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from ddiloco.lm.data import Batch

Tree = TypeVar("Tree")  # arrays in the structure of the trained parameters
Sums = TypeVar("Sums")  # small arrays, such as the loss


def accumulate(
  gradient: Callable[[Batch], tuple[Tree, Sums]],
  batch: Batch,
  microbatches: int,
  rows: NamedSharding,
  like: Tree,
) -> tuple[Tree, Sums]:
  """Sums both results of `gradient` over the microbatches of a batch.

  Microbatch i has the rows i, i + microbatches, and so on. These are the same
  rows on every mesh, and none of them leaves its device.

  Args:
    gradient: computes a microbatch's share of the gradient and of the metrics.
    batch: the whole batch.
    microbatches: a divisor of the number of rows that a device holds.
    rows: the sharding of the batch's arrays.
    like: the shapes and shardings of the gradient.
  """
  if microbatches == 1:
    return gradient(batch)
  place = jax.lax.with_sharding_constraint
  shardings = jax.tree.map(lambda x: x.sharding, like)
  stacked_rows = NamedSharding(rows.mesh, PartitionSpec(None, *rows.spec))

  def split(x: jax.Array) -> jax.Array:
    return x.reshape(-1, microbatches, *x.shape[1:]).swapaxes(0, 1)

  def add(total: Tree, microbatch: Batch) -> tuple[Tree, Sums]:
    grads, sums = gradient(microbatch)
    return place(jax.tree.map(jnp.add, total, grads), shardings), sums

  zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), like)
  parts = place(jax.tree.map(split, batch), stacked_rows)
  total, sums = jax.lax.scan(add, place(zeros, shardings), parts)
  return total, jax.tree.map(lambda x: jnp.sum(x, 0), sums)

"""Computes a step's gradient in bounded memory, and decides whether to use it.

With gradient accumulation, a batch's gradient is a sum over microbatches. The
balance loss of experts is then a mean over the microbatches, because the exact
one would need a second forward pass. It is computed for each microbatch and
weighted by its tokens, so it asks for balance within fewer sequences.

The cross entropy of a large vocabulary is computed one tile of the vocabulary
at a time. The forward pass keeps only each position's log-partition, and the
backward pass computes a tile's logits again. A step thus writes each row of the
table's gradient once, and no device holds all logits or the whole table for the
loss. Tiling the sequence instead would take slightly fewer operations, but
would write the table's gradient many times.

Whether a step is skipped is decided on the devices. The built-in step skips a
gradient that is not finite. After eight such steps in a row, or if no step has
been finite yet, the learner treats its updates as non-finite, because they
would dilute the merge with zeros.

A step is skipped with `lax.cond`, with the update as its true branch.
`jnp.where` and the swapped branches both need more temporary memory. The
history for spikes is optimizer state, so that a replay skips the same steps.

Shape letters are those of `ddiloco.lm.model`, and: N tiles, T shards of the
vocabulary along the tensor axis, R rows of a tile in one shard.

The tokens of a skipped step still count towards `stop.tokens`, in the ledger
and in the weight of its update.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from ddiloco.engine.learner import step_checks
from ddiloco.lm import model
from ddiloco.lm.data import Batch


def accumulate[Tree, Sums](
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

  def apply[Tree](self, update: Callable[[Tree], Tree], state: Tree) -> Tree:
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
      step_checks.NONFINITE: self.nonfinite.astype(jnp.float32),
      step_checks.SPIKE: self.spike.astype(jnp.float32),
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


LOGITS_MAX = 1 << 25  # of a sequence on a device at once, 128 MiB
# Every tile adds to the activations' gradient. With fewer rows, that traffic
# would take longer than the tile's products.
ROWS_MIN = 2048
_ROWS_MULTIPLE = 128  # Matrix units work on blocks of this size.
_PADDING = -1  # the token ID of rows that only fill up a tile or the table

_Mesh = Mesh | AbstractMesh
_Pair = tuple[jax.Array, jax.Array]
_Arrays = tuple[jax.Array, ...]


def count_tiles(length: int, vocab: int) -> int:
  """The number of tiles for sequences of this length; 1: none are needed."""
  return math.ceil(vocab / max(LOGITS_MAX // length, ROWS_MIN))


def compute_nats(
  decoder: model.Decoder, x_BxLxD: jax.Array, targets_BxL: jax.Array
) -> jax.Array:
  """The cross entropy at each position, [B, L] in f32."""
  mesh, cap = decoder.activations.mesh, decoder.config.logit_soft_cap
  tiles, ids = _cut(decoder.logits_table(), x_BxLxD.shape[1], mesh)
  ids = jnp.where(ids < decoder.num_ids, ids, _PADDING)
  return _nats(mesh, cap, x_BxLxD, tiles, ids, targets_BxL)


def _place(x: jax.Array, mesh: _Mesh, *axes: str | None) -> jax.Array:
  spec = PartitionSpec(*(a if a in mesh.axis_names else None for a in axes))
  placed: jax.Array = jax.lax.with_sharding_constraint(
    x, NamedSharding(mesh, spec)
  )
  return placed


def _cut(table_VxD: jax.Array, length: int, mesh: _Mesh) -> _Pair:
  """The tiles [N, T, R, D] and their token IDs [N, T, R].

  A tile takes rows from every shard, so no row leaves its device.
  """
  (vocab, width), shards = table_VxD.shape, mesh.shape.get("tensor", 1)
  own = vocab // shards
  rows = math.ceil(own / count_tiles(length, own))
  rows += -rows % _ROWS_MULTIPLE
  padding = (0, 0), (0, -own % rows)
  table = jnp.pad(table_VxD.reshape(shards, own, width), (*padding, (0, 0)))
  ids = jnp.arange(vocab).reshape(shards, own)
  ids = jnp.pad(ids, padding, constant_values=_PADDING)
  tiles = table.reshape(shards, -1, rows, width).swapaxes(0, 1)
  tiles = _place(tiles, mesh, None, "tensor", None, "fsdp")
  return tiles, ids.reshape(shards, -1, rows).swapaxes(0, 1)


def _multiply(subscripts: str, a: jax.Array, b: jax.Array) -> jax.Array:
  return jnp.einsum(subscripts, a, b, preferred_element_type=jnp.float32)


def _to_logits(products: jax.Array, cap: float, ids: jax.Array) -> jax.Array:
  logits_BxLxTxR = model.soft_cap(products, cap)
  return jnp.where(ids[None, None] == _PADDING, -jnp.inf, logits_BxLxTxR)


def _is_target(ids_TxR: jax.Array, targets_BxL: jax.Array) -> jax.Array:
  return ids_TxR[None, None] == targets_BxL[:, :, None, None]


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1))
def _nats(mesh: _Mesh, cap: float, *inputs: jax.Array) -> jax.Array:
  return _forward(mesh, cap, *inputs)[0]


def _forward(
  mesh: _Mesh, cap: float, *inputs: jax.Array
) -> tuple[jax.Array, _Arrays]:
  x_BxLxD, tiles, ids, targets_BxL = inputs

  def reduce_tile(tile: _Pair) -> _Pair:
    table_TxRxD, ids_TxR = _place(tile[0], mesh, "tensor"), tile[1]
    products = _multiply("bld,trd->bltr", x_BxLxD, table_TxRxD)
    logits = _to_logits(products, cap, ids_TxR)
    target = jnp.where(_is_target(ids_TxR, targets_BxL), logits, 0.0)
    return jax.nn.logsumexp(logits, (2, 3)), jnp.sum(target, (2, 3))

  partitions_NxBxL, target_NxBxL = jax.lax.map(reduce_tile, (tiles, ids))
  partition_BxL = jax.nn.logsumexp(partitions_NxBxL, 0)
  return partition_BxL - jnp.sum(target_NxBxL, 0), (*inputs, partition_BxL)


def _backward(
  mesh: _Mesh, cap: float, saved: _Arrays, weights_BxL: jax.Array
) -> tuple[jax.Array, jax.Array, None, None]:
  x_BxLxD, tiles, ids, targets_BxL, partition_BxL = saved

  def add_tile(of_x_TxBxLxD: jax.Array, tile: _Pair) -> _Pair:
    table_TxRxD, ids_TxR = _place(tile[0], mesh, "tensor"), tile[1]
    products = _multiply("bld,trd->bltr", x_BxLxD, table_TxRxD)
    logits, pull_back = jax.vjp(lambda x: _to_logits(x, cap, ids_TxR), products)
    softmax = jnp.exp(logits - partition_BxL[:, :, None, None])
    error = softmax - _is_target(ids_TxR, targets_BxL)
    (of_products,) = pull_back(error * weights_BxL[:, :, None, None])
    of_products = of_products.astype(x_BxLxD.dtype)
    of_x_TxBxLxD += _multiply("bltr,trd->tbld", of_products, table_TxRxD)
    of_table = jnp.einsum("bltr,bld->trd", of_products, x_BxLxD)
    return of_x_TxBxLxD, _place(of_table, mesh, "tensor", None, "fsdp")

  # Each shard keeps its own sum, so that they are reduced once, after the loop.
  zeros = jnp.zeros((tiles.shape[1], *x_BxLxD.shape), jnp.float32)
  of_x, of_tiles = jax.lax.scan(add_tile, zeros, (tiles, ids))
  return jnp.sum(of_x, 0).astype(x_BxLxD.dtype), of_tiles, None, None


_nats.defvjp(_forward, _backward)

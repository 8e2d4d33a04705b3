"""How tokens get to the experts of a layer, and back.

A router gives every token to its k best experts (Shazeer et al.,
arXiv 1701.06538). With a `model.capacity_factor`, each of them takes at most a
fixed number of tokens of every sequence (Switch, arXiv 2101.03961); what does
not fit is passed over. An expert's places go to earlier tokens first, so no
token sees a later one, and rows of a batch do not compete.

The load-balance loss is that of one learner's batch: learners balance their
experts on their own (paper, Sec. 4.1). With gradient accumulation, it is the
mean of the microbatches' losses, weighted by their tokens.

Shape letters are those of `model`, but K: the experts that a token goes to.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddiloco.config import ModelConfig


class Routing(NamedTuple):
  """How one layer's tokens were spread over its experts, f32."""

  load: jax.Array  # [E], the share of the choices that fell on each; sums to 1
  balance: jax.Array  # Switch's loss: 1 if even, E if all choose alike
  z: jax.Array  # mean squared log-partition of the router
  dropped: jax.Array  # the share of the choices that found an expert full


def capacity(config: ModelConfig, length: int) -> int:
  """The tokens of a sequence that one expert takes."""
  if not config.capacity_factor:
    return length
  even = length * config.experts_per_token / config.experts
  return min(length, math.ceil(even * config.capacity_factor))


def choose(logits: jax.Array, count: int) -> tuple[jax.Array, jax.Array]:
  """The experts of each token and their weights, both [..., K].

  Weights sum to one; a single expert's is its probability, so that the router
  learns from the loss.
  """
  top, experts = jax.lax.top_k(jax.nn.softmax(logits), count)
  if count > 1:
    top = top / jnp.sum(top, -1, keepdims=True)
  return experts, top


def scale_weights(
  weights: jax.Array, experts: jax.Array, scale_E: jax.Array | None
) -> jax.Array:
  """Multiplies each choice's weight by its expert's factor, if there is one."""
  if scale_E is None:
    return weights
  # A gather's gradient would depend on the order of a sum.
  chosen = jax.nn.one_hot(experts, len(scale_E), dtype=scale_E.dtype)
  return weights * jnp.sum(chosen * jnp.broadcast_to(scale_E, chosen.shape), -1)


def assign(
  experts_LxK: jax.Array,
  num_experts: int,
  capacity: int,
  skip: int | jax.Array | None = None,
) -> tuple[jax.Array, jax.Array]:
  """Gives each choice of a sequence a place at its expert, in order.

  Returns the place of each choice, [L * K], and the choice in each place,
  [E * C]; E * C and L * K mean nowhere. The first `skip` choices of each expert
  get no place.
  """
  flat = experts_LxK.reshape(-1)
  onehot = jax.nn.one_hot(flat, num_experts, dtype=jnp.int32)
  before = jnp.sum((jnp.cumsum(onehot, 0) - onehot) * onehot, -1)
  if skip is not None:
    before = jnp.where(before < skip, capacity, before - skip)
  nowhere = num_experts * capacity
  place = jnp.where(before < capacity, flat * capacity + before, nowhere)
  choice = jnp.full((nowhere,), flat.size, jnp.int32)
  choice = choice.at[place].set(jnp.arange(flat.size), mode="drop")
  return place, choice


def take(x_NxD: jax.Array, index: jax.Array) -> jax.Array:
  """Rows of `x_NxD`; zeros where the index is N."""
  return x_NxD.at[index].get(mode="fill", fill_value=0)


def measured(
  logits_BxLxE: jax.Array,
  experts_BxLxK: jax.Array,
  full_BxLxK: jax.Array,
  counted_BxL: jax.Array,
) -> Routing:
  """How the counted tokens spread; `full` are choices that found no place."""
  num_experts, k = logits_BxLxE.shape[-1], experts_BxLxK.shape[-1]
  # A microbatch may hold only masked rows, and a batch only prompts.
  share_BxL = counted_BxL / jnp.maximum(jnp.sum(counted_BxL), 1.0)

  def mean(x_BxL_):
    return jnp.einsum("bl...,bl->...", x_BxL_, share_BxL, precision="highest")

  chosen = jax.nn.one_hot(experts_BxLxK, num_experts, dtype=jnp.float32)
  load = mean(jnp.sum(chosen, 2)) / k
  return Routing(
    load=load,
    balance=num_experts * jnp.sum(load * mean(jax.nn.softmax(logits_BxLxE))),
    z=mean(jnp.square(jax.nn.logsumexp(logits_BxLxE, -1))),
    dropped=mean(jnp.sum(full_BxLxK.astype(jnp.float32), 2)) / k,
  )


def load_entropy(load_E: jax.Array) -> jax.Array:
  """The entropy of the experts' loads over its largest value.

  1 if all have the same load, log k / log E if all tokens go to the same k.
  """
  nats = -jnp.sum(jax.scipy.special.xlogy(load_E, load_E), -1)
  return nats / math.log(load_E.shape[-1])


def metrics(layers: Routing) -> dict[str, jax.Array]:
  """Scalars of a step, means over the layers [layers, ...]."""
  return {
    "balance_loss": jnp.mean(layers.balance),
    "router_z_loss": jnp.mean(layers.z),
    "dropped_share": jnp.mean(layers.dropped),
    "load_entropy": jnp.mean(load_entropy(layers.load)),
  }

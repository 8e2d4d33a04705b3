"""The model: a decoder of the Gemma line, with all its layers.

RMSNorm, rotary positions, grouped-query attention with QK-norm, a gated
feed-forward layer or a mixture of such experts, tied embedding, local and
global attention layers, optional logit soft-cap. The paper trains Gemma models
(arXiv 2604.21428, Sec. 4); options make it a Llama or a Qwen. An image, if
there is one, stands in front of the text as patches (ViT, arXiv 2010.11929).

Shape letters: B batch, L positions, D width, N query heads, K key-value heads,
H head width, F hidden width, V padded vocabulary, E experts, C tokens of a
sequence that an expert takes, P patches.
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from ddiloco.config import ModelConfig
from ddiloco.lm import attention, moe
from ddiloco.lm.tokenizer import padded_vocab

CHANNELS = 3  # of an image


def matrix(
  axes: tuple[str, ...], shape: tuple[int, ...], fan_in: int
) -> nnx.Param:
  """An f32 parameter that starts with variance 1 / fan_in.

  `axes` say what its dimensions mean; `params.MESH_AXES` says where that goes.
  """
  return nnx.Param(
    jnp.zeros(shape, jnp.float32),
    logical=axes,
    deviation=1.0 / math.sqrt(fan_in),
  )


def batch_axes(mesh: Mesh) -> tuple[str, ...]:
  """The mesh axes that rows of a batch are split over.

  Devices that share experts also share the batch: else every layer without
  experts would be computed as often as experts are spread.
  """
  return tuple(x for x in ("data", "fsdp", "expert") if x in mesh.axis_names)


def is_variable(leaf: Any) -> bool:
  """Whether a leaf is a tensor with its metadata, for `jax.tree.map`."""
  return isinstance(leaf, nnx.Variable)


def linear(x: jax.Array, weights: nnx.Param, axes: int = 1) -> jax.Array:
  """The product of the last `axes` of x [B, L, ...] with the weights' first.

  It is written as one of two matrices: else a CPU transposes all activations
  for the gradient, which takes as long as the products.
  """
  rows = x.reshape(math.prod(x.shape[:2]), -1)
  product = rows @ weights[...].astype(x.dtype).reshape(rows.shape[1], -1)
  return product.reshape(*x.shape[:2], *weights.shape[axes:])


def normalised(x: jax.Array, epsilon: float) -> jax.Array:
  """Divides by the root mean square of the last axis, in f32."""
  y = x.astype(jnp.float32)
  mean_square = jnp.mean(jnp.square(y), -1, keepdims=True)
  return y * jax.lax.rsqrt(mean_square + epsilon)


# What the backward pass does not compute again, by `model.remat_keeps`.
_KEPT = {
  "nothing": None,
  "products": jax.checkpoint_policies.dots_with_no_batch_dims_saveable,
}


class RMSNorm(nnx.Module):
  """x / rms(x) * (1 + scale) over the last axis, computed in f32."""

  def __init__(self, width: int, epsilon: float):
    self.epsilon = epsilon
    self.scale = nnx.Param(
      jnp.zeros((width,), jnp.float32), logical=("scale",), deviation=0.0
    )

  def __call__(self, x: jax.Array) -> jax.Array:
    """Same shape and dtype as `x`."""
    y = normalised(x, self.epsilon)
    shape = (1,) * (x.ndim - 1) + self.scale.shape
    return (y * (1.0 + self.scale[...].reshape(shape))).astype(x.dtype)


class Rotation(NamedTuple):
  """How a layer's queries and keys turn with their positions."""

  base: float | jax.Array
  stretch: float | jax.Array  # positions are divided by it
  share: float = 1.0  # of the pairs; the slowest ones stay as they are


def rotate(x_BxLxNxH: jax.Array, rotation: Rotation) -> jax.Array:
  """Rotary position embedding over the two halves of the last axis."""
  length, width = x_BxLxNxH.shape[1], x_BxLxNxH.shape[3]
  exponent = -jnp.arange(0, width, 2, dtype=jnp.float32) / width
  frequency = rotation.base**exponent
  if rotation.share != 1.0:
    turned = jnp.arange(width // 2) < int(rotation.share * (width // 2))
    frequency = jnp.where(turned, frequency, 0.0)
  position = jnp.arange(length, dtype=jnp.float32) / rotation.stretch
  angle = (position[:, None] * frequency[None, :])[None, :, None, :]
  sin, cos = jnp.sin(angle), jnp.cos(angle)
  first, second = jnp.split(x_BxLxNxH.astype(jnp.float32), 2, axis=-1)
  turned = [first * cos - second * sin, second * cos + first * sin]
  return jnp.concatenate(turned, axis=-1).astype(x_BxLxNxH.dtype)


class Attention(nnx.Module):
  """Grouped-query attention."""

  def __init__(self, config: ModelConfig, window: int):
    d, n, (k, h) = config.width, config.heads, config.attention(window)
    self.query = matrix(("width", "heads", "head_width"), (d, n, h), d)
    self.key = matrix(("width", "kv_heads", "head_width"), (d, k, h), d)
    if window or not config.kv_heads_global:  # else keys are values, too
      self.value = matrix(("width", "kv_heads", "head_width"), (d, k, h), d)
    self.out = matrix(("heads", "head_width", "width"), (n, h, d), n * h)
    if config.qk_norm:
      self.query_norm = RMSNorm(h, config.norm_epsilon)
      self.key_norm = RMSNorm(h, config.norm_epsilon)
    self.value_epsilon = config.norm_epsilon if config.value_norm else None

  def __call__(
    self,
    x_BxLxD: jax.Array,
    attend: attention.Attend,
    rotation: Rotation,
  ) -> jax.Array:
    """[B, L, D] to [B, L, D]."""
    query, key = linear(x_BxLxD, self.query), linear(x_BxLxD, self.key)
    value = linear(x_BxLxD, self.value) if hasattr(self, "value") else key
    if self.value_epsilon is not None:
      value = normalised(value, self.value_epsilon).astype(value.dtype)
    if hasattr(self, "query_norm"):
      query, key = self.query_norm(query), self.key_norm(key)
    query, key = rotate(query, rotation), rotate(key, rotation)
    return linear(attend(query, key, value), self.out, 2)


def activate(kind: str, gate: jax.Array, up: jax.Array) -> jax.Array:
  """GeGLU or SwiGLU, the hidden units of feed-forward layers and experts."""
  return {"gelu": jax.nn.gelu, "silu": jax.nn.silu}[kind](gate) * up


class FeedForward(nnx.Module):
  """The gated feed-forward layer."""

  def __init__(self, config: ModelConfig, hidden: int):
    width, self.activation = config.width, config.activation
    self.gate = matrix(("width", "hidden"), (width, hidden), width)
    self.up = matrix(("width", "hidden"), (width, hidden), width)
    self.down = matrix(("hidden", "width"), (hidden, width), hidden)

  def __call__(self, x_BxLxD: jax.Array) -> jax.Array:
    """[B, L, D] to [B, L, D]."""
    gate, up = linear(x_BxLxD, self.gate), linear(x_BxLxD, self.up)
    return linear(activate(self.activation, gate, up), self.down)


class Experts(nnx.Module):
  """Experts, their router and, if there is one, the expert of all tokens."""

  def __init__(self, config: ModelConfig, mesh: Mesh):
    d, f, e = config.width, config.hidden, config.experts
    self.config = config
    rows = tuple(axis for axis in batch_axes(mesh) if axis != "expert")
    spread = "expert" if "expert" in mesh.axis_names else None
    self.at_experts = NamedSharding(mesh, PartitionSpec(rows, spread))
    self.at_tokens = NamedSharding(mesh, PartitionSpec(batch_axes(mesh)))
    self.router = matrix(("width", "choice"), (d, e), d)
    self.gate = matrix(("expert", "width", "hidden"), (e, d, f), d)
    self.up = matrix(("expert", "width", "hidden"), (e, d, f), d)
    self.down = matrix(("expert", "hidden", "width"), (e, f, d), f)
    if config.shared_hidden:
      self.shared = FeedForward(config, config.shared_hidden)

  def __call__(
    self, x_BxLxD: jax.Array, counted_BxL: jax.Array
  ) -> tuple[jax.Array, moe.Routing]:
    """[B, L, D] to [B, L, D], and the routing of the counted tokens."""
    b, length, d = x_BxLxD.shape
    e, k = self.config.experts, self.config.experts_per_token
    c = moe.capacity(self.config, length)
    # In f32: rounding a router's inputs changes what it chooses.
    exact_BxLxD = x_BxLxD.astype(jnp.float32)
    logits_BxLxE = jnp.einsum("bld,de->ble", exact_BxLxD, self.router[...])
    experts_BxLxK, weights_BxLxK = moe.choose(logits_BxLxE, k)
    place, choice = jax.vmap(lambda x: moe.assign(x, e, c))(experts_BxLxK)
    # One row for each choice: gathers of distinct rows have gradients that do
    # not depend on the order of a sum.
    choices = jnp.repeat(x_BxLxD, k, axis=1)
    inputs = jax.vmap(moe.take)(choices, choice).reshape(b, e, c, d)
    outputs = self._apply(inputs).reshape(b, e * c, d)
    returned = jax.vmap(moe.take)(outputs, place)
    mixed_BxLxD = jnp.einsum(
      "blkd,blk->bld",
      returned.reshape(b, length, k, d),
      weights_BxLxK.astype(x_BxLxD.dtype),
    )
    if self.config.shared_hidden:
      mixed_BxLxD = mixed_BxLxD + self.shared(x_BxLxD)
    full = (place == e * c).reshape(b, length, k)
    routing = moe.measured(logits_BxLxE, experts_BxLxK, full, counted_BxL)
    return mixed_BxLxD, routing

  def _apply(self, x_BxExCxD: jax.Array) -> jax.Array:
    """Applies each expert to its places, which travel there and back."""
    gate, up, down = (
      w[...].astype(x_BxExCxD.dtype) for w in (self.gate, self.up, self.down)
    )
    place = jax.lax.with_sharding_constraint
    x_BxExCxD = place(x_BxExCxD, self.at_experts)
    hidden = activate(
      self.config.activation,
      jnp.einsum("becd,edf->becf", x_BxExCxD, gate),
      jnp.einsum("becd,edf->becf", x_BxExCxD, up),
    )
    out = place(jnp.einsum("becf,efd->becd", hidden, down), self.at_experts)
    return place(out, self.at_tokens)


def num_patches(config: ModelConfig) -> int:
  """Tokens that an image becomes; 0 for a model of text."""
  return (config.image_size // config.patch_size) ** 2


def to_patches(images: jax.Array, patch_size: int) -> jax.Array:
  """uint8 [B, H, W, 3] to f32 [B, P, pixels] between -1 and 1, row by row."""
  b, height, width, channels = images.shape
  rows, columns = height // patch_size, width // patch_size
  grid = images.reshape(b, rows, patch_size, columns, patch_size, channels)
  flat = grid.transpose(0, 1, 3, 2, 4, 5).reshape(b, rows * columns, -1)
  return flat.astype(jnp.float32) / 127.5 - 1.0


class PatchEmbedding(nnx.Module):
  """A token for each patch of an image.

  It has a position of its own besides the rotary one, since patches have rows
  and columns.
  """

  def __init__(self, config: ModelConfig):
    pixels, d = config.patch_size**2 * CHANNELS, config.width
    self.config = config
    self.projection = matrix(("pixel", "width"), (pixels, d), pixels)
    self.position = matrix(("patch", "width"), (num_patches(config), d), d)

  def __call__(self, images: jax.Array) -> jax.Array:
    """uint8 [B, H, W, 3] to [B, P, D]."""
    dtype = jnp.dtype(self.config.compute_dtype)
    patches = to_patches(images, self.config.patch_size).astype(dtype)
    x_BxPxD = patches @ self.projection[...].astype(dtype)
    # Scaled as tokens are, to which it is added.
    position = self.position[...] * embedding_scale(self.config)
    return x_BxPxD + position.astype(dtype)[None]


class Block(nnx.Module):
  """Attention and feed-forward, each behind a norm (or between two), added."""

  def __init__(self, config: ModelConfig, mesh: Mesh, window: int = 0):
    norm = functools.partial(RMSNorm, config.width, config.norm_epsilon)
    self.attention_norm, self.mlp_norm = norm(), norm()
    self.attention = Attention(config, window)
    if config.experts:
      self.moe = Experts(config, mesh)
    else:
      self.mlp = FeedForward(config, config.hidden)
    if config.post_norms:
      self.attention_post_norm, self.mlp_post_norm = norm(), norm()
    if config.layer_scale:
      scale = jnp.zeros((1,), jnp.float32)
      self.scale = nnx.Param(scale, logical=("scale",), deviation=0.0)

  def __call__(
    self,
    x_BxLxD: jax.Array,
    counted_BxL: jax.Array,
    attend: attention.Attend,
    rotation: Rotation,
  ) -> tuple[jax.Array, moe.Routing | None]:
    """[B, L, D] to [B, L, D], and where counted tokens went."""
    post_norms = hasattr(self, "mlp_post_norm")
    mixed = self.attention(self.attention_norm(x_BxLxD), attend, rotation)
    if post_norms:
      mixed = self.attention_post_norm(mixed)
    x_BxLxD = x_BxLxD + mixed
    y_BxLxD = self.mlp_norm(x_BxLxD)
    if hasattr(self, "moe"):
      y_BxLxD, routing = self.moe(y_BxLxD, counted_BxL)
    else:
      y_BxLxD, routing = self.mlp(y_BxLxD), None
    if post_norms:
      y_BxLxD = self.mlp_post_norm(y_BxLxD)
    x_BxLxD = x_BxLxD + y_BxLxD
    if hasattr(self, "scale"):
      x_BxLxD = x_BxLxD * (1.0 + self.scale[0]).astype(x_BxLxD.dtype)
    return x_BxLxD, routing


def embedding_scale(config: ModelConfig) -> float:
  """What embeddings are multiplied by."""
  return math.sqrt(config.width) if config.scaled_embedding else 1.0


def soft_cap(logits: jax.Array, cap: float) -> jax.Array:
  """Squashes logits to between -cap and cap; a cap of 0 changes nothing."""
  return cap * jnp.tanh(logits / cap) if cap else logits


def stacked(module: nnx.Module, layers: int) -> nnx.Module:
  """The module with all layers' tensors, along a new first axis."""

  def stack(variable: nnx.Variable) -> nnx.Variable:
    return variable.replace(
      jnp.broadcast_to(variable[...], (layers, *variable.shape)),
      logical=("layer", *variable.get_metadata()["logical"]),
    )

  graph, state = nnx.split(module)
  return nnx.merge(graph, jax.tree.map(stack, state, is_leaf=is_variable))


class Decoder(nnx.Module):
  """Token ids, and an image in front of them, to next-token logits.

  What turns tokens and patches into activations, and nothing else, has "embed"
  in its path: merge rules find it by that name.
  """

  def __init__(self, config: ModelConfig, vocab_size: int, mesh: Mesh):
    self.config = config
    self.activations = NamedSharding(mesh, PartitionSpec(batch_axes(mesh)))
    table = ("vocab", "width"), (padded_vocab(vocab_size), config.width)
    self.embedding = matrix(*table, config.width)
    if not config.tied_embedding:
      self.head = matrix(*table, config.width)
    if config.image_size:
      self.image_embedding = PatchEmbedding(config)
    # String keys: the parameters are plain nested dicts that survive JSON.
    if config.scan_layers:
      blocks = {"stacked": stacked(Block(config, mesh), config.layers)}
    else:
      windows = enumerate(config.windows)
      blocks = {str(i): Block(config, mesh, window) for i, window in windows}
    self.blocks = nnx.Dict(blocks)
    self.final_norm = RMSNorm(config.width, config.norm_epsilon)

  def __call__(self, tokens_BxL: jax.Array) -> jax.Array:
    """Logits [B, L, V] in f32 of int32 tokens [B, L]."""
    counted_BxL = jnp.ones(tokens_BxL.shape, jnp.float32)
    return self.logits(self.decode(tokens_BxL, counted_BxL)[0])

  def decode(
    self,
    tokens_BxL: jax.Array,
    counted_BxL: jax.Array,
    images: jax.Array | None = None,
    documents_BxL: jax.Array | None = None,
  ) -> tuple[jax.Array, moe.Routing | None]:
    """The final activations, [B, L, D], and the experts' routing by layer.

    Tokens whose count is 0, not 1, are left out of the routing.

    `images`, uint8 [B, H, W, 3], come in front of the text. Tokens see those of
    the same document alone, if documents are given.
    """
    dtype = jnp.dtype(self.config.compute_dtype)
    table_VxD = self.embedding[...].astype(dtype)
    x_BxLxD = table_VxD[tokens_BxL] * embedding_scale(self.config)
    prefix = 0
    if images is not None:
      prefix = num_patches(self.config)
      x_BxLxD = jnp.concatenate([self.image_embedding(images), x_BxLxD], 1)
      with_image = jnp.repeat(counted_BxL[:, :1], prefix, 1)
      counted_BxL = jnp.concatenate([with_image, counted_BxL], 1)
    x_BxLxD, routing = self._layers(
      self._place(x_BxLxD), counted_BxL, prefix, documents_BxL
    )
    return self.final_norm(x_BxLxD[:, prefix:]), routing

  def logits_table(self, *, gathered: bool = False) -> jax.Array:
    """The matrix that gives the logits, [V, D].

    If `gathered`, each device has whole rows: better for repeated use.
    """
    table = self.head if hasattr(self, "head") else self.embedding
    table_VxD = table[...].astype(self.config.compute_dtype)
    if not gathered:
      return table_VxD
    mesh = self.activations.mesh
    rows = "tensor" if "tensor" in mesh.axis_names else None
    where = NamedSharding(mesh, PartitionSpec(rows))
    return jax.lax.with_sharding_constraint(table_VxD, where)

  def logits(
    self, x_BxLxD: jax.Array, table_VxD: jax.Array | None = None
  ) -> jax.Array:
    """Logits [B, L, V] in f32, from `decode`'s result at some positions."""
    if table_VxD is None:
      table_VxD = self.logits_table()
    logits = jnp.einsum(
      "bld,vd->blv", x_BxLxD, table_VxD, preferred_element_type=jnp.float32
    )
    return soft_cap(logits, self.config.logit_soft_cap)

  def _place(self, x_BxLxD: jax.Array) -> jax.Array:
    return jax.lax.with_sharding_constraint(x_BxLxD, self.activations)

  def _choose_attention(
    self,
    length: int,
    prefix: int,
    documents_BxL: jax.Array | None,
    window: int | jax.Array,
  ) -> attention.Attend:
    """The attention of a layer, whose window may be known at run time only."""
    if self.config.fused_attention and not prefix:
      fixed = window if isinstance(window, int) else 0  # else all are alike
      shape = length, self.config.attention(fixed)[1]
      attend = attention.fused(
        window,
        self.config.local_window,
        shape,
        documents_BxL,
        self.activations,
      )
      if attend is not None:
        return attend
    if isinstance(window, int) and not prefix:
      return attention.causal(window, documents_BxL)
    return attention.masked(window, length, prefix, documents_BxL)

  def _layers(
    self,
    x_BxLxD: jax.Array,
    counted_BxL: jax.Array,
    prefix: int,
    documents_BxL: jax.Array | None,
  ) -> tuple[jax.Array, moe.Routing | None]:
    config, length = self.config, x_BxLxD.shape[1]
    base = config.rope_base_global or config.rope_base
    of_global = Rotation(base, config.rope_stretch, config.rope_share)
    of_local = Rotation(config.rope_base, 1.0)
    rotations = [of_local if x else of_global for x in config.windows]

    def run(graph, tensors, x_BxLxD, attend, rotation):
      def layer(tensors, x_BxLxD):
        block = nnx.merge(graph, tensors)
        x_BxLxD, routing = block(x_BxLxD, counted_BxL, attend, rotation)
        return self._place(x_BxLxD), routing

      if config.remat:
        layer = jax.checkpoint(layer, policy=_KEPT[config.remat_keeps])
      return layer(tensors, x_BxLxD)

    choose = functools.partial(
      self._choose_attention, length, prefix, documents_BxL
    )
    if config.scan_layers:
      graph, tensors = nnx.split(self.blocks["stacked"])

      def body(x_BxLxD, layer):
        tensors, window, turn = layer
        rotation = Rotation(*turn)
        if len(set(rotations)) == 1:  # known to the compiler
          rotation = rotations[0]
        return run(graph, tensors, x_BxLxD, choose(window), rotation)

      windows = np.array(config.windows)
      # In such a model all pairs turn.
      turns = tuple(np.array([x[:2] for x in rotations], np.float32).T)
      return jax.lax.scan(body, x_BxLxD, (tensors, windows, turns))
    routings = []
    for i, window in enumerate(config.windows):
      graph, tensors = nnx.split(self.blocks[str(i)])
      inputs = x_BxLxD, choose(window), rotations[i]
      x_BxLxD, routing = run(graph, tensors, *inputs)
      routings.append(routing)
    return x_BxLxD, jax.tree.map(lambda *x: jnp.stack(x), *routings)

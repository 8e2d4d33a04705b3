"""The decoder with a key-value cache, which computes each position once.

Shape letters are those of `ddiloco.lm.model`, and S: the positions that the
cache holds.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from ddiloco.config import ModelConfig
from ddiloco.lm import model
from ddiloco.lm._scoring_programs import draw_from

Params = Any  # nested dicts of arrays
# Keys and values, both [B, K, S, H], for each layer that has its own.
Cache = list[tuple[jax.Array, jax.Array]]
Layers = Sequence[Sequence[jax.Array]]  # the arrays of each layer's block
OpenDecoder = Callable[[Params], model.Decoder]

_CHUNK = 32  # positions of a prompt that are read at once


def make_cache(config: ModelConfig, rows: int, length: int) -> Cache:
  """An empty cache for that many sequences."""
  cache = []
  for window in config.windows[: config.layers - config.shared_kv_layers]:
    heads, width = config.attention(window)
    shape, dtype = (rows, heads, length, width), config.compute_dtype
    cache.append((jnp.zeros(shape, dtype), jnp.zeros(shape, dtype)))
  return cache


def _attend(
  query_BxLxNxH: jax.Array,
  stored: tuple[jax.Array, jax.Array],
  positions_BxL: jax.Array,
  window: int,
) -> jax.Array:
  keys, values = stored
  b, length, _, width = query_BxLxNxH.shape
  ages = positions_BxL[:, :, None] - jnp.arange(keys.shape[2])[None, None]
  seen_BxLxS = (ages >= 0) & (ages < (window or keys.shape[2]))
  grouped = query_BxLxNxH.reshape(b, length, keys.shape[1], -1, width)
  logits = jnp.einsum(
    "blkgh,bksh->bklgs", grouped, keys, preferred_element_type=jnp.float32
  )
  weights = jax.nn.softmax(
    logits * width**-0.5, where=seen_BxLxS[:, None, :, None]
  )
  mixed = jnp.einsum("bklgs,bksh->blkgh", weights.astype(values.dtype), values)
  return mixed.reshape(query_BxLxNxH.shape)


def _unstack(decoder: model.Decoder) -> Layers:
  blocks = map(decoder.take_block, range(decoder.config.layers))
  return [jax.tree.leaves(nnx.state(block)) for block in blocks]


def _take_block(
  decoder: model.Decoder, layer: int, layers: Layers
) -> model.Block:
  block = decoder.take_block(layer)
  if not layers:
    return block
  graph, state = nnx.split(block)
  own = jax.tree.unflatten(jax.tree.structure(state), layers[layer])
  return nnx.merge(graph, own)


def extend(
  decoder: model.Decoder,
  cache: Cache,
  tokens_BxL: jax.Array,
  positions_BxL: jax.Array,
  layers: Layers = (),
) -> tuple[jax.Array, Cache]:
  """The final activations of more tokens, and the cache with them.

  The cache must hold all earlier positions. Whatever it holds at later ones is
  never seen, so padding needs no mask. Any `layers` replace the decoder's own.
  """
  config, cache = decoder.config, list(cache)
  rows_Bx1 = jnp.arange(len(tokens_BxL))[:, None]

  def attend(
    layer: int, query: jax.Array, key: jax.Array | None, value: jax.Array | None
  ) -> jax.Array:
    if key is not None and value is not None:
      keys, values = (x.at[rows_Bx1, :, positions_BxL] for x in cache[layer])
      cache[layer] = keys.set(key, mode="drop"), values.set(value, mode="drop")
    stored = cache[config.kv_sources[layer]]
    return _attend(query, stored, positions_BxL, config.windows[layer])

  x_BxLxD = decoder.embed(tokens_BxL)
  embeddings = decoder.embed_layers(tokens_BxL, x_BxLxD)
  counted_BxL = jnp.ones(tokens_BxL.shape, jnp.float32)
  for layer, rotation in enumerate(model.list_rotations(config)):
    x_BxLxD, _ = _take_block(decoder, layer, layers)(
      x_BxLxD,
      counted_BxL,
      functools.partial(attend, layer),
      rotation,
      None if embeddings is None else embeddings[layer],
      positions_BxL,
    )
  return decoder.final_norm(x_BxLxD), cache


class CachedDrawer:
  """Draws the next token of sequences that grow by one token at a time."""

  def __init__(
    self,
    open_decoder: OpenDecoder,
    config: ModelConfig,
    num_ids: int,
    readable: jax.sharding.Sharding | None,
  ) -> None:
    """Drawn tokens are placed as `readable` says."""
    self._config = config
    self._layers: Layers = ()
    self._unstack = jax.jit(lambda params: _unstack(open_decoder(params)))
    self._cache: Cache = []
    self._known = np.zeros(0, np.int32)  # positions in each row's cache

    def draw(
      params: Params,
      cache: Cache,
      layers: Layers,
      tokens_BxL: jax.Array,
      first_B: jax.Array,
      last_B: jax.Array,
      temperature: jax.Array,
      key: jax.Array,
    ) -> tuple[jax.Array, Cache]:
      decoder = open_decoder(params)
      positions_BxL = first_B[:, None] + jnp.arange(tokens_BxL.shape[1])[None]
      x_BxLxD, cache = extend(decoder, cache, tokens_BxL, positions_BxL, layers)
      last_Bx1xD = jnp.take_along_axis(x_BxLxD, last_B[:, None, None], 1)
      logits = decoder.logits(last_Bx1xD)[:, 0, :num_ids]
      return draw_from(logits, temperature, key), cache

    self._draw = jax.jit(draw, out_shardings=(readable, None), donate_argnums=1)

  def forget(self) -> None:
    """Frees the cache. The next call may bring any sequences and weights."""
    self._cache, self._layers = [], ()

  def draw(
    self,
    params: Params,
    tokens_BxS: np.ndarray,
    sizes_B: np.ndarray,
    temperature: float,
    key: jax.Array,
  ) -> Sequence[int]:
    """The token that follows the first `sizes` tokens of each row.

    Rows must extend those of the last call. Others get arbitrary tokens.
    """
    rows, length = tokens_BxS.shape
    if not self._cache:
      self._cache = make_cache(self._config, rows, length)
      self._known = np.zeros(rows, np.int32)
      # A CPU would copy each layer out of its stack again for every token. An
      # accelerator may have no room for a second copy of the layers.
      if self._config.scan_layers and jax.default_backend() == "cpu":
        self._layers = self._unstack(params)
    elif (more := length - self._cache[0][0].shape[2]) > 0:
      padding = (0, 0), (0, 0), (0, more), (0, 0)
      self._cache = jax.tree.map(lambda x: jnp.pad(x, padding), self._cache)
    while True:
      # A row that is complete reads its last token again.
      first_B = np.minimum(self._known, sizes_B - 1)
      left_B = sizes_B - first_B
      width = 1 if left_B.max() == 1 else _CHUNK
      taken_B = np.minimum(left_B, width)
      positions = first_B[:, None] + np.arange(width)
      chunk = np.take_along_axis(tokens_BxS, positions % length, 1)
      inputs = chunk, first_B, taken_B - 1, np.float32(temperature), key
      chosen, self._cache = self._draw(
        params, self._cache, self._layers, *inputs
      )
      self._known = first_B + taken_B
      if (self._known == sizes_B).all():
        drawn: list[int] = jax.device_get(chosen).tolist()
        return drawn

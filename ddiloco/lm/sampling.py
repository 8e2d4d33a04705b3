"""The device programs that score token sequences and continue them.

Text is drawn one token after another, and can be printed while it grows. The
decoder has a key-value cache, so it computes each position once.

A batch has at most 16,384 tokens, or one sequence, on each device. At the
flagship's shapes, scoring it takes 9.5 GB of temporaries on a device (compiled
for CPUs by `tests/lm/mesh_scoring_test.py`).

Shape letters are those of `ddiloco.lm.model`, and S: the positions that the
cache holds.

A model sees at most `max_position_embeddings` tokens, and a warning reports any
cut. With the cache, a CPU computes in float32 whatever the model's data type,
and with `model.scan_layers` it holds a second copy of the layers.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TextIO, runtime_checkable

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from ddiloco.config import ModelConfig
from ddiloco.lm import model

_LOGITS_MAX = 1 << 24  # of a sequence at once, 64 MiB
_Head = Callable[[jax.Array], jax.Array]  # activations to logits


@runtime_checkable
class _SplitsLogits(Protocol):
  def split_logits(
    self, params: Any, tokens_BxL: jax.Array
  ) -> tuple[jax.Array, _Head]: ...


def _split_logits(
  program: Any, params: Any, tokens_BxL: jax.Array
) -> tuple[jax.Array, _Head]:
  if issubclass(type(program), _SplitsLogits):
    return program.split_logits(params, tokens_BxL)
  return program.logits(params, tokens_BxL), lambda logits: logits


def logit_pieces(length: int, vocab: int) -> int:
  """The number of pieces in which a sequence's logits are computed.

  It divides the length, and is 1 unless the vocabulary is large. The logits of
  262,144 tokens take 2 GB for a sequence of 2,048.
  """
  return next(
    n
    for n in range(1, length + 1)
    if length % n == 0 and (n == length or length // n * vocab <= _LOGITS_MAX)
  )


def score_rows(
  program: Any, num_ids: int, params: Any, tokens: jax.Array, mask: jax.Array
) -> tuple[jax.Array, jax.Array]:
  """Each row's log-probability, and whether its targets are the likeliest.

  Logits are computed for a few positions at a time. Those of a whole batch
  would take 137 GB for 64 sequences of 2,048 and 262,144 token IDs.
  """
  x_BxLxD, head = _split_logits(program, params, tokens[:, :-1])
  pieces = logit_pieces(mask.shape[1], num_ids)

  def cut(x: jax.Array) -> jax.Array:
    return x.reshape(len(x), pieces, -1, *x.shape[2:]).swapaxes(0, 1)

  def score_piece(piece: tuple[jax.Array, ...]) -> tuple[jax.Array, jax.Array]:
    x, targets, counted = piece
    logits = head(x)
    every = jax.nn.log_softmax(logits)
    chosen = jnp.take_along_axis(every, targets[..., None], -1)[..., 0]
    likeliest = jnp.argmax(logits[..., :num_ids], -1)
    right = (likeliest == targets) | (counted == 0)
    return jnp.sum(chosen * counted, -1), jnp.all(right, -1)

  inputs = cut(x_BxLxD), cut(tokens[:, 1:]), cut(mask)
  nats, greedy = jax.lax.map(score_piece, inputs)
  return jnp.sum(nats, 0), jnp.all(greedy, 0)


def draw_tokens(
  program: Any,
  num_ids: int,
  params: Any,
  tokens: jax.Array,
  sizes: jax.Array,
  temperature: jax.Array,
  key: jax.Array,
) -> jax.Array:
  """The token that follows the first `sizes` tokens of each row."""
  x_BxLxD, head = _split_logits(program, params, tokens)
  last_Bx1xD = jnp.take_along_axis(x_BxLxD, (sizes - 1)[:, None, None], 1)
  return draw_from(head(last_Bx1xD)[:, 0, :num_ids], temperature, key)


def draw_from(
  logits: jax.Array, temperature: jax.Array, key: jax.Array
) -> jax.Array:
  """A token for each row of logits."""
  # The largest of logits with Gumbel noise is drawn by their softmax.
  noise = jax.random.gumbel(key, logits.shape)
  return jnp.argmax(logits + temperature * noise, -1)


_REPLACEMENT = "\ufffd"  # stands for a character whose bytes are incomplete


class GrowingText:
  """Writes what has been added to a text since the last call."""

  def __init__(self, stream: TextIO) -> None:
    """Nothing has been written to `stream` yet."""
    self._stream, self._written = stream, 0

  def show(self, text: str) -> None:
    """Holds back an end that the next token may complete."""
    self._write(text.rstrip(_REPLACEMENT))

  def finish(self, text: str) -> None:
    """Writes the rest of the whole text, and an empty line."""
    self._write(f"{text}\n\n")

  def _write(self, text: str) -> None:
    self._stream.write(text[self._written :])
    self._stream.flush()
    self._written = max(self._written, len(text))


def cut_before(text: str, stop: str) -> str:
  """The text before `stop`, and before an end that may become `stop`."""
  if not stop:
    return text
  if stop in text:
    return text.partition(stop)[0]
  begun = max(n for n in range(len(stop)) if text.endswith(stop[:n]))
  return text[: len(text) - begun]


Params = Any  # nested dicts of arrays
# Keys and values, both [B, K, S, H], for each layer that has its own.
Cache = list[tuple[jax.Array, jax.Array]]
Layers = Sequence[Sequence[jax.Array]]  # the arrays of each layer's block
OpenDecoder = Callable[[Params, ModelConfig], model.Decoder]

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


def extend_cache(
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
    if jax.default_backend() == "cpu":
      # For bfloat16, a CPU would convert all weights for every token, which
      # takes several times as long as using them.
      config = dataclasses.replace(
        config, compute_dtype="float32", fused_attention=False
      )
    self._config = config
    self._layers: Layers = ()
    self._unstack = jax.jit(lambda x: _unstack(open_decoder(x, config)))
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
      decoder = open_decoder(params, config)
      positions_BxL = first_B[:, None] + jnp.arange(tokens_BxL.shape[1])[None]
      x_BxLxD, cache = extend_cache(
        decoder, cache, tokens_BxL, positions_BxL, layers
      )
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

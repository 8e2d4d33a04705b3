"""How many floating-point operations an inner step takes, from the config.

Only matrix products count, two operations for each multiply-add; what the
program computes and then masks (attention to what comes later, places of
experts that nobody takes) counts too, and so do gradients of parameters that
`sync.frozen` names, though nobody needs them. A compiler's own count is no use
here: it takes the body of a scan over layers once.
"""

from typing import NamedTuple

from ddiloco.config import Config, ModelConfig
from ddiloco.lm import moe
from ddiloco.lm.model import CHANNELS, num_patches
from ddiloco.lm.tokenizer import padded_vocab, vocab_size

_FORWARD_AND_BACKWARD = 3  # a product's gradients are two products


class Flops(NamedTuple):
  """The operations for one sequence."""

  model: int  # forward and backward, once: what counts in utilisation
  recomputed: int  # on top of it, if `model.remat`

  @property
  def all(self) -> int:
    """What a chip really computes."""
    return self.model + self.recomputed


def per_sequence(config: Config) -> Flops:
  """The operations for one sequence of a config, with its image if any."""
  model, length = config.model, config.data.sequence_length
  width, positions = model.width, length + num_patches(model)
  layers = sum(_layer(model, window, positions) for window in model.windows)
  vocab = padded_vocab(vocab_size(config.data))
  forward = layers + 2 * length * width * vocab
  patch = 2 * model.patch_size**2 * CHANNELS * width
  # Nobody asks for the gradient of an image.
  images = (_FORWARD_AND_BACKWARD - 1) * num_patches(model) * patch
  # A gated layer's last result is in the next layer's input, so no gradient
  # asks for it again.
  kept = model.layers * 2 * width * _dense(model) * positions
  again = layers - kept if model.remat else 0
  if model.remat_keeps == "products":  # experts have one for each sequence
    mixing = sum(_mixing(model, w, positions) for w in model.windows)
    again = mixing + model.layers * _experts(model, positions)
  return Flops(_FORWARD_AND_BACKWARD * forward + images, again)


def _layer(model: ModelConfig, window: int, positions: int) -> int:
  """A sequence's forward operations in a layer with that window."""
  width, (kv_heads, head_width) = model.width, model.attention(window)
  # Queries and what they mix; keys and values, which may be the same.
  projected = 2 * model.heads + kv_heads
  projected += kv_heads if window or not model.kv_heads_global else 0
  layer = positions * 2 * width * projected * head_width
  layer += _mixing(model, window, positions)
  layer += 3 * 2 * width * _dense(model) * positions  # a gated layer's matrices
  layer += 2 * width * model.experts * positions  # the router
  return layer + _experts(model, positions)


def _experts(model: ModelConfig, positions: int) -> int:
  """A sequence's forward operations in experts: three matrices a place."""
  if not model.experts:
    return 0
  places = model.experts * moe.capacity(model, positions)
  return 3 * 2 * model.width * model.hidden * places


def _mixing(model: ModelConfig, window: int, positions: int) -> int:
  """A sequence's forward operations between queries, keys and values."""
  _, head_width = model.attention(window)
  seen = positions
  if model.fused_attention and window:  # it leaves out what is far away
    seen = min(window, positions)
  return 2 * 2 * positions * seen * model.heads * head_width


def _dense(model: ModelConfig) -> int:
  """The hidden units of the feed-forward layer that every token passes."""
  return model.shared_hidden if model.experts else model.hidden

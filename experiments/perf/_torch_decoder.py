"""The built-in decoder and its train step, in PyTorch.

It is written as one would for speed: with joint projections, PyTorch's own
attention and norms, and the fused AdamW.
"""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from ddiloco.config import Config, ModelConfig

_Params = Mapping[str, Any]  # nested dicts of the built-in decoder's arrays


def _load_linear(inputs: int, *matrices: np.ndarray) -> nn.Linear:
  """One layer for several of ddiloco's matrices with the same inputs."""
  weight = np.concatenate([x.reshape(inputs, -1) for x in matrices], axis=1)
  layer = nn.Linear(*weight.shape, bias=False)
  layer.weight = nn.Parameter(torch.tensor(weight).T.contiguous())
  return layer


def _load_norm(params: _Params, model: ModelConfig) -> nn.RMSNorm:
  norm = nn.RMSNorm(len(params["scale"]), model.norm_epsilon)
  norm.weight = nn.Parameter(1 + torch.tensor(params["scale"]))
  return norm


class _Block(nn.Module):
  def __init__(self, params: _Params, model: ModelConfig, length: int) -> None:
    super().__init__()
    attention, mlp = params["attention"], params["mlp"]
    self.attention_norm = _load_norm(params["attention_norm"], model)
    self.query_norm = _load_norm(attention["query_norm"], model)
    self.key_norm = _load_norm(attention["key_norm"], model)
    self.mlp_norm = _load_norm(params["mlp_norm"], model)
    projections = (attention[name] for name in ("query", "key", "value"))
    self.project = _load_linear(model.width, *projections)
    self.out = _load_linear(model.heads * model.head_width, attention["out"])
    self.gate_and_up = _load_linear(model.width, mlp["gate"], mlp["up"])
    self.down = _load_linear(model.hidden, mlp["down"])
    self.heads = model.heads
    exponents = -torch.arange(0, model.head_width, 2) / model.head_width
    angles = torch.arange(length)[:, None] * model.rope_base**exponents
    self.cos = nn.Buffer(angles.cos(), persistent=False)
    self.sin = nn.Buffer(angles.sin(), persistent=False)

  def rotate(self, x: torch.Tensor) -> torch.Tensor:
    first, second = x.chunk(2, -1)
    cos, sin = self.cos, self.sin
    return torch.cat(
      [first * cos - second * sin, second * cos + first * sin], -1
    )

  def forward(self, x: torch.Tensor) -> torch.Tensor:
    projected = self.project(self.attention_norm(x))
    heads = projected.view(*x.shape[:2], 3, self.heads, -1)
    query, key, value = heads.permute(2, 0, 3, 1, 4)
    mixed = functional.scaled_dot_product_attention(
      self.rotate(self.query_norm(query)),
      self.rotate(self.key_norm(key)),
      value,
      is_causal=True,
    )
    x = x + self.out(mixed.transpose(1, 2).flatten(2))
    gate, up = self.gate_and_up(self.mlp_norm(x)).chunk(2, -1)
    return x + self.down(functional.gelu(gate, approximate="tanh") * up)


class Decoder(nn.Module):
  """The built-in decoder with its default options."""

  def __init__(self, params: _Params, model: ModelConfig, length: int) -> None:
    """Copies the parameters of a model for sequences of that length."""
    super().__init__()
    self.embedding = nn.Parameter(torch.tensor(params["embedding"]))
    blocks = (_Block(x, model, length) for x in params["blocks"].values())
    final_norm = _load_norm(params["final_norm"], model)
    self.layers = nn.Sequential(*blocks, final_norm)
    self.scale = model.width**0.5

  def decode(self, tokens: torch.Tensor) -> torch.Tensor:
    """Returns the last activations."""
    x = functional.embedding(tokens, self.embedding) * self.scale
    return self.layers(x)

  def forward(self, tokens: torch.Tensor) -> torch.Tensor:
    """Returns the logits."""
    return self.decode(tokens) @ self.embedding.T


def make_step(
  config: Config, params: _Params, tokens: np.ndarray
) -> Callable[[], float]:
  """Returns a function that takes a step on one thread, and gives its loss."""
  torch.set_num_threads(1)
  inner, batch = config.inner, torch.tensor(tokens, dtype=torch.long)
  decoder = Decoder(params, config.model, config.data.sequence_length)
  optimizer = torch.optim.AdamW(
    decoder.parameters(),
    inner.learning_rate,
    (inner.b1, inner.b2),
    weight_decay=inner.weight_decay,
    fused=True,
  )

  def step() -> float:
    optimizer.zero_grad()
    logits = decoder(batch[:, :-1]).flatten(0, 1)
    loss = functional.cross_entropy(logits, batch[:, 1:].flatten())
    loss.backward()
    nn.utils.clip_grad_norm_(decoder.parameters(), inner.clip_norm)
    optimizer.step()
    return float(loss.detach())

  return step

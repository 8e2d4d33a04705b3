"""Measures the sizes of the gradients that PyTorch optimizers step with.

An optimizer's state may be quantized, sharded or named in any way, so it is not
read. Instead, each weight has a moving average of the row and column sums of
its squared gradients. These stay on its device, and no step waits for them.

To bound the cost, most weights are measured only in a sample of the steps. That
would miss the rare rows of embeddings and heads, which cost 1% of a small
model's loss. So the weights with the longest axes are measured in every step.
"""

import functools
import re
from collections.abc import Mapping
from typing import TypeGuard

import numpy as np
import torch
from torch.optim import Optimizer

from ddiloco.algo.importance import DTYPE, Sizes, make_spec
from ddiloco.engine.learner.squares import Kind
from ddiloco.loop.leaves import Index, Moment, Shape

_LONGEST = 32  # weights
SAMPLE_EVERY = 8  # steps, on average
_GOLDEN = (5**0.5 - 1) / 2  # Its multiples share no period with a loop's tasks.
_DECAY = 0.999  # for each step, as in Adam
_SGD = re.compile("(?<!sign)sgd|lbfgs", re.IGNORECASE)


def list_longest(shapes: Mapping[str, Shape]) -> list[str]:
  """Returns the paths of the weights that are measured in every step."""
  by_length = sorted(shapes, key=lambda x: -max(shapes[x], default=1))
  return by_length[:_LONGEST]


def is_sampled(step: int) -> bool:
  """Whether all weights are measured in this step of an optimizer."""
  return step * _GOLDEN % 1 < 1 / SAMPLE_EVERY


def is_sgd(optimizer: Optimizer) -> bool:
  """Whether its updates have their gradients' sizes, so that it needs none."""
  wrapped = (x for x in vars(optimizer).values() if isinstance(x, Optimizer))
  return any(_SGD.search(type(x).__name__) for x in (optimizer, *wrapped))


@torch.no_grad()
def add(
  moment: Moment | None, gradient: torch.Tensor | None, steps: int = 1
) -> Moment | None:
  """Returns a weight's averages after a gradient, which stands for `steps`."""
  if gradient is None or not is_plain(gradient := gradient.to_dense()):
    return moment
  if gradient.is_cuda and torch.cuda.is_current_stream_capturing():
    return moment  # A CUDA graph would outlive these arrays.
  # A cast would copy it on a CPU. The sums are rounded to bfloat16 anyway.
  dtype = torch.float32 if gradient.dtype == torch.float16 else None
  sums = []
  for i, axes in enumerate(_list_summed_axes(tuple(gradient.shape))):
    norms = gradient
    if axes:
      norms = torch.linalg.vector_norm(gradient, 2, axes, True, dtype=dtype)
    # The gradients of a step that a GradScaler skips are not finite.
    sums.append(norms.float().square().nan_to_num_(0, 0, 0))
    if moment and moment.arrays[i].shape == norms.shape:
      sums[i].add_(moment.arrays[i].to(norms.device), alpha=_DECAY**steps)
  return Moment(Kind.FACTORS, sums)


def fits(moment: Moment, shape: Shape) -> bool:
  """Whether a moment from a loop's `opt_state` has a plain array like this."""
  return [is_plain(x) and x.shape for x in moment.arrays] == [shape]


def is_plain(value: object) -> TypeGuard[torch.Tensor]:
  """Whether this is a dense tensor of real numbers."""
  if not isinstance(value, torch.Tensor):
    return False
  is_dense = value.layout == torch.strided and not value.is_meta
  is_own = type(value) in (torch.Tensor, torch.nn.Parameter)
  return is_own and is_dense and value.is_floating_point()


def measure(moment: Moment, shape: Shape, index: Index) -> Sizes:
  """Returns the sizes of a piece of a tensor, as `importance.measure` does."""
  if moment.kind is Kind.FACTORS:
    whole = Sizes(*(x.cpu().numpy() for x in moment.arrays))
    sizes = _cut(whole, shape, index) if index else whole
    return Sizes(*(x.astype(DTYPE) for x in sizes))
  squares = moment.arrays[0].detach()[index].float()
  squares = squares.square() if moment.kind is Kind.MOMENTUM else squares
  summed = _list_summed_axes(tuple(squares.shape))
  sums = (squares.sum(x, keepdim=True) if x else squares for x in summed)
  return Sizes(*(x.cpu().numpy().astype(DTYPE) for x in sums))


def _cut(whole: Sizes, shape: Shape, index: Index) -> Sizes:
  """Takes each square for its row's share of its column's sum."""
  total = whole.rows.sum(_list_summed_axes(shape)[1], keepdims=True)
  factors = [whole.rows / np.where(total > 0, total, 1), whole.columns]
  views = [np.broadcast_to(x, shape)[index] for x in factors]
  one, other = (x[*(slice(None if n else 1) for n in x.strides)] for x in views)
  piece, sums = views[0].shape, []
  specs = zip(_list_summed_axes(piece), make_spec(piece), strict=True)
  for axes, spec in specs:
    # Summing each factor first avoids a product of the piece's size.
    a, b = (
      x.sum(tuple(i for i in axes if y.shape[i] == 1), keepdims=True)
      for x, y in ((one, other), (other, one))
    )
    sums.append(np.full(spec.shape, (a * b).sum(axes, keepdims=True)))
  return Sizes(*sums)


@functools.lru_cache(maxsize=1024)
def _list_summed_axes(shape: Shape) -> list[tuple[int, ...]]:
  return [
    tuple(axis for axis, n in enumerate(shape) if x.shape[axis] != n)
    for x in make_spec(shape)
  ]

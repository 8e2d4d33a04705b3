"""Measures the sizes of the gradients that PyTorch optimizers step with.

An optimizer's state may be quantized, sharded or named in any way, so it is not
read. Instead, each weight has a moving average of the row and column sums of
its squared gradients. These stay on its device, and no step waits for them.

To bound the cost, most weights are measured only in a sample of the steps. That
would miss the rare rows of embeddings and heads, which cost 1% of a small
model's loss. So the weights with the longest axes are measured in every step.
Weights of one shape are measured together, which takes few kernels.

Up to 32 weights are measured in every step, and the others in one step of
eight.
"""

import collections
import functools
import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeGuard

import numpy as np
import torch
from torch.optim import Optimizer

from ddiloco.algo.importance import DTYPE, Sizes, make_spec
from ddiloco.engine.arrays import size_bytes
from ddiloco.engine.learner.squares import Kind
from ddiloco.loop import torch_devices
from ddiloco.loop.interfaces import Index, Moment
from ddiloco.loop.leaves import Shape
from ddiloco.loop.pending import Pending

_LONGEST = 32  # weights
SAMPLE_EVERY = 8  # steps, on average
_GOLDEN = (5**0.5 - 1) / 2  # Its multiples share no period with a loop's tasks.
_DECAY = 0.999  # for each step, as in Adam
_STACK_VALUES = 1 << 18  # Up to this many are copied, to be reduced at once.
_SGD = re.compile("(?<!sign)sgd|lbfgs", re.IGNORECASE)


def list_longest(shapes: Mapping[str, Shape]) -> list[str]:
  """Returns the paths of the weights that are measured in every step.

  If too many have the same length to take them all, they are layers rather than
  tables. They are then left out, unless there are no longer ones.
  """
  lengths = {path: max(shape, default=1) for path, shape in shapes.items()}
  paths = sorted(lengths, key=lambda x: -lengths[x])
  cut = lengths[paths[_LONGEST]] if len(paths) > _LONGEST else -1
  return [x for x in paths if lengths[x] > cut] or paths[:_LONGEST]


def is_sampled(step: int) -> bool:
  """Whether all weights are measured in this step of an optimizer."""
  return step * _GOLDEN % 1 < 1 / SAMPLE_EVERY


def is_sgd(optimizer: Optimizer) -> bool:
  """Whether its updates have their gradients' sizes, so that it needs none."""
  wrapped = (x for x in vars(optimizer).values() if isinstance(x, Optimizer))
  return any(_SGD.search(type(x).__name__) for x in (optimizer, *wrapped))


class _Row(NamedTuple):
  """A weight's averages: its row sums, and then its column sums."""

  table: torch.Tensor  # of the weights that were measured together
  number: int
  shape: Shape  # of the weight


class Averages:
  """The moving averages of all weights. Each step makes new tensors."""

  def __init__(self) -> None:
    self._rows: dict[str, _Row] = {}

  def find(self, path: str) -> Moment | None:
    """Returns a weight's averages as one vector, if it has had a gradient."""
    row = self._rows.get(path)
    return row and Moment(Kind.FACTORS, [row.table[row.number]])

  @torch.no_grad()
  def add(
    self, gradients: Mapping[str, torch.Tensor | None], steps: int = 1
  ) -> None:
    """Takes gradients by their weights' paths; each stands for `steps`."""
    groups: dict[object, dict[str, torch.Tensor]] = collections.defaultdict(
      dict
    )
    for path, x in gradients.items():
      if x is not None and x.layout != torch.strided:  # One is dense at a time.
        self._add_alike({path: x.to_dense()}, steps)
      elif x is not None:
        groups[type(x), x.shape, x.dtype, x.device][path] = x
    for group in groups.values():
      self._add_alike(group, steps)

  def _add_alike(
    self, gradients: Mapping[str, torch.Tensor], steps: int
  ) -> None:
    if not is_plain(first := next(iter(gradients.values()))):
      return
    if first.is_cuda and torch.cuda.is_current_stream_capturing():
      return  # A CUDA graph would outlive these arrays.
    shape, table = tuple(first.shape), _sum_squares(list(gradients.values()))
    if (old := self._take_out(list(gradients), shape, table)) is not None:
      table.add_(old, alpha=_DECAY**steps)
    for i, path in enumerate(gradients):
      self._rows[path] = _Row(table, i, shape)

  def _take_out(
    self, paths: Sequence[str], shape: Shape, like: torch.Tensor
  ) -> torch.Tensor | None:
    """Returns these weights' rows as a table, with zeros for new weights."""
    rows = [self._rows.get(path) for path in paths]
    rows = [x if x and x.shape == shape else None for x in rows]
    if not any(rows):
      return None
    if (first := rows[0]) and len(first.table) == len(rows):
      own = [x.number for x in rows if x and x.table is first.table]
      if own == list(range(len(rows))):  # as in most steps
        return first.table.to(like)
    # An expert that gets no more gradients must not keep a whole table.
    tables, taken = {id(x.table) for x in rows if x}, set(paths)
    for path, x in list(self._rows.items()):
      if id(x.table) in tables and path not in taken:
        self._rows[path] = _Row(x.table[x.number][None].clone(), 0, x.shape)
    zeros = like.new_zeros(like.shape[1])
    parts = [x.table[x.number].to(like) if x else zeros for x in rows]
    return torch.stack(parts)


def _sum_squares(gradients: Sequence[torch.Tensor]) -> torch.Tensor:
  """Returns a table with the sums of gradients that have one shape."""
  first, parts = gradients[0], []
  # A cast would copy it on a CPU. The sums are rounded to bfloat16 anyway.
  dtype = torch.float32 if first.dtype == torch.float16 else None
  count = max(_STACK_VALUES // max(first.numel(), 1), 1)
  for batch in itertools.batched(gradients, count, strict=False):
    stack = torch.stack(batch) if len(batch) > 1 else batch[0][None]
    norms = []
    for axes in _list_summed_axes(tuple(first.shape)):
      norm, shifted = stack, [axis + 1 for axis in axes]
      if axes:
        norm = torch.linalg.vector_norm(stack, 2, shifted, dtype=dtype)
      norms.append(norm.reshape(len(batch), -1))
    parts.append(norms)
  sides = [
    x[0] if len(x) == 1 else torch.cat(x) for x in zip(*parts, strict=True)
  ]
  # The gradients of a step that a GradScaler skips are not finite.
  return torch.cat(sides, 1).float().square_().nan_to_num_(0, 0, 0)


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


class _LateSizes(Pending):
  """Leaves the arithmetic on the host to the thread that reads them."""

  def __init__(
    self, sums: torch.Tensor, finish: Callable[[np.ndarray], np.ndarray]
  ) -> None:
    self._sums, self._finish = torch_devices.fetch(sums), finish

  def is_ready(self) -> bool:
    return not isinstance(self._sums, Pending) or self._sums.is_ready()

  def block_until_ready(self) -> None:
    np.asarray(self._sums)

  def read(self) -> np.ndarray:
    return self._finish(np.asarray(self._sums)).astype(DTYPE)


def measure(moment: Moment, shape: Shape, index: Index) -> Pending:
  """Returns the vector of a piece's sizes, as `importance.measure` has them."""
  if moment.kind is Kind.FACTORS:
    select = functools.partial(_select, shape=shape, index=index)
    return _LateSizes(moment.arrays[0], select)
  squares = moment.arrays[0].detach()[index].float()
  squares = squares.square() if moment.kind is Kind.MOMENTUM else squares
  summed = _list_summed_axes(tuple(squares.shape))
  sums = [(squares.sum(x) if x else squares).reshape(-1) for x in summed]
  return _LateSizes(torch.cat(sums), np.asarray)


def _select(vector: np.ndarray, shape: Shape, index: Index) -> np.ndarray:
  """Returns a piece's vector, given that of its tensor."""
  if not index:
    return vector
  specs = make_spec(shape)
  parts = zip(np.split(vector, [specs.rows.size]), specs, strict=True)
  whole = Sizes(*(x.reshape(spec.shape) for x, spec in parts))
  return size_bytes.join([_cut(whole, shape, index)])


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

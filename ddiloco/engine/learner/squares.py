"""Finds each parameter's squared gradients in an optimizer's state.

Optimizers are recognized by the names of their fields, because NNX and
checkpoints turn Optax's classes into dictionaries. Below a field lies a tree
like the parameters, or like a part of them. So an array belongs to a parameter
if its shape fits, and if one of their paths ends in the other. A parameter
without a single best match has no squares.

Plain SGD has none either: its updates already have their gradients' sizes.

SM3, NovoGrad and Sophia keep nothing from which the squares follow.
"""

import collections
import enum
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import jax
import numpy as np

from ddiloco.algo.coders import Shape
from ddiloco.algo.fragments import TensorSpec, tensor_path

Path = tuple[str, ...]


class Kind(enum.IntEnum):
  """How the squares follow from arrays of the state."""

  SQUARES = enum.auto()  # They are the array itself.
  MOMENTUM = enum.auto()  # They are its square.
  FACTORS = enum.auto()  # They are the product of Adafactor's two means.


class Squares(NamedTuple):
  """Where the squares of one parameter are."""

  kind: Kind
  leaves: tuple[int, ...]  # positions among the state's leaves


# Each field, with the kind of its arrays and a field that must be beside it.
_FIELDS: Mapping[str, tuple[Kind, Collection[str]]] = {
  "nu": (Kind.SQUARES, ()),  # Adam and its relatives, RMSprop
  "exp_avg_sq": (Kind.SQUARES, ()),  # Prodigy, D-Adaptation, MoMo
  "sum_of_squares": (Kind.SQUARES, ()),  # Adagrad
  "grad_sum_sq": (Kind.SQUARES, ()),  # MADGRAD
  "e_g": (Kind.SQUARES, ("e_x",)),  # Adadelta
  "n": (Kind.SQUARES, ("m",)),  # Adan, simplified AdEMAMix
  "v": (Kind.SQUARES, ("m", "v_row")),  # Adam as in its paper, Adafactor
  "v_row": (Kind.FACTORS, ("v_col",)),  # Adafactor
  "mu": (Kind.MOMENTUM, ("count",)),  # Lion, Muon
}
# Beside these fields, the name means something else.
_UNLESS = {"nu": "hessian_fn_state", "v": "n", "mu": "nu"}
# What SGD may have in Optax. It needs no squares.
_NO_MOMENTS = frozenset(("trace", "acc_grads", "ema", "count", "hyperparams"))
_RANDOM_KEY_SIZE_MAX = 4
_BOXES = ("value", ".value", "raw_value")  # Flax's keys of a boxed array


class _Moment(NamedTuple):
  squares: Squares
  owner: Path  # leads to the optimizer's state
  path: Path  # leads on from its field


def find_squares(
  state: object, tensors: Sequence[TensorSpec]
) -> list[Squares | None]:
  """Returns where each tensor's squares are in any pytree, if it has them."""
  leaves = jax.tree.leaves_with_path(state)
  shapes = [getattr(leaf, "shape", None) for _, leaf in leaves]
  index = _TensorIndex([_split(x.path) for x in tensors])
  scores = {}
  for moment in _list_moments([_split(tensor_path(x)) for x, _ in leaves]):
    own = [shapes[i] for i in moment.squares.leaves]
    for tensor in index.list_candidates(moment):
      if _fits(moment.squares.kind, own, tensors[tensor].shape):
        scores[tensor, moment.squares] = _score(moment, index.paths[tensor])
  found = dict(_choose_best(scores))
  return [found.get(tensor) for tensor in range(len(tensors))]


def list_unread(state: object, tensors: Sequence[TensorSpec]) -> list[str]:
  """Names the tensors without squares, if an unknown optimizer may have them.

  That is so if the state has arrays outside the optimizers that gave squares.
  """
  found, leaves = find_squares(state, tensors), jax.tree.leaves_with_path(state)
  paths, used = [_split(tensor_path(x)) for x, _ in leaves], set(found)
  owners = {x.owner[:-1] for x in _list_moments(paths) if x.squares in used}
  for path, (_, leaf) in zip(paths, leaves, strict=True):
    is_array = math.prod(getattr(leaf, "shape", ())) > _RANDOM_KEY_SIZE_MAX
    is_read = any(path[:depth] in owners for depth in range(len(path)))
    if is_array and not is_read and _NO_MOMENTS.isdisjoint(path):
      return [x.path for x, own in zip(tensors, found, strict=True) if not own]
  return []


def find_factored_axes(shape: Shape) -> tuple[int, int]:
  """Returns the axes that Adafactor's `v_row` and `v_col` lack."""
  by_length = np.argsort(shape)  # Optax breaks ties in this way.
  return int(by_length[-1]), int(by_length[-2])


def _split(path: str) -> Path:
  names = path.split("/") if path else []
  while names and names[-1] in _BOXES:
    names.pop()
  return tuple(names)


def _list_moments(paths: Sequence[Path]) -> Iterator[_Moment]:
  positions = {path: i for i, path in enumerate(paths)}
  children = collections.defaultdict(set)
  for path in paths:
    for depth, name in enumerate(path):
      children[path[:depth]].add(name)
  for i, path in enumerate(paths):
    for depth, field in enumerate(path):
      owner, rest = path[:depth], path[depth + 1 :]
      if not _is_field(field, children[owner]):
        continue
      kind, leaves = _FIELDS[field][0], [i]
      if kind is Kind.FACTORS:
        leaves.append(positions.get((*owner, "v_col", *rest), i))
      # SM3 calls its momentum `nu`, and has a list for each tensor in `mu`.
      if "mu" not in children[owner] or (*owner, "mu", *rest) in positions:
        yield _Moment(Squares(kind, tuple(leaves)), (*owner, field), rest)


def _is_field(name: str, beside: Collection[str]) -> bool:
  if name not in _FIELDS or _UNLESS.get(name) in beside:
    return False
  needed = _FIELDS[name][1]
  return not needed or any(x in beside for x in needed)


class _TensorIndex:
  """Looks up parameters by the ends of their paths."""

  def __init__(self, paths: Sequence[Path]) -> None:
    self.paths = paths
    self._whole = {path: i for i, path in enumerate(paths)}
    self._ends = collections.defaultdict(list)
    for i, path in enumerate(paths):
      for end in _list_ends(path):
        self._ends[end].append(i)

  def list_candidates(self, moment: _Moment) -> list[int]:
    """Returns the tensors whose paths fit that of a moment."""
    longer = _list_ends(moment.owner + moment.path)[: len(moment.owner)]
    if any(end in self._whole for end in longer):
      return []  # What looks like a field is part of a parameter's name.
    ends = _list_ends(moment.path)[1:]
    shorter = [self._whole[end] for end in ends if end in self._whole]
    return self._ends[moment.path] + shorter


def _list_ends(path: Path) -> list[Path]:
  return [path[start:] for start in range(len(path) + 1)]


def _fits(kind: Kind, arrays: Sequence[Shape | None], shape: Shape) -> bool:
  if kind is not Kind.FACTORS:
    (own,) = arrays
    return own is not None and shape in (own, own[1:])  # `pmap` adds an axis.
  return len(shape) > 1 and list(arrays) == [
    shape[:axis] + shape[axis + 1 :] for axis in find_factored_axes(shape)
  ]


def _score(moment: _Moment, tensor: Path) -> tuple[int, ...]:
  """Ranks a match. With several optimizers, their names may decide."""
  common = min(len(moment.path), len(tensor))
  prefix = tensor[: len(tensor) - common]
  words = [name for name in prefix if not name.isdigit()]
  named = sum(word in name for word in words for name in moment.owner)
  is_second = moment.squares.kind is not Kind.MOMENTUM
  return common, -abs(len(moment.path) - len(tensor)), named, is_second


def _choose_best(
  scores: Mapping[tuple[int, Squares], tuple[int, ...]],
) -> Iterator[tuple[int, Squares]]:
  """Yields the pairs that beat all others of their tensor and their arrays."""
  rivals = collections.defaultdict(list)
  for pair, score in scores.items():
    for member in pair:
      rivals[member].append(score)
  for pair, score in scores.items():
    if all(sum(x >= score for x in rivals[member]) == 1 for member in pair):
      yield pair

"""Keeps the tied weights of a loop equal.

One array at several paths may be a tied weight, or an initial value that
separate parameters share. Only the loop's steps tell which. So every path is a
tensor of the run, and while the steps keep such paths equal, all of them follow
the first. The run records these groups for whoever reads its parameters.
"""

import collections
from collections.abc import (
  Callable,
  Collection,
  Iterable,
  Mapping,
)
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo import compiling
from ddiloco.engine.arrays.programs import hash_on_devices
from ddiloco.live.run.copies import read_either_copy
from ddiloco.loop import leaves as forms
from ddiloco.loop.leaves import (
  Leaf,
)
from ddiloco.protocol import keys, wire
from ddiloco.store.interface import Exchange

Group = tuple[str, ...]  # of paths
GetTensor = Callable[[str], jax.Array]  # by its path
_KEYS, _KIND = (keys.TIED, keys.TIED_COPY), "tied"
_LOOK_EVERY = 256  # steps; before that, at each power of two


def find_ties(
  leaves: Mapping[str, object], names: Iterable[str]
) -> list[Group]:
  """The groups of these paths that have one array."""
  paths = collections.defaultdict(list)
  for name in names:
    if isinstance(leaves[name], jax.Array | np.ndarray):
      paths[id(leaves[name])].append(name)
  return [tuple(group) for group in paths.values() if len(group) > 1]


def read_ties(
  exchange: Exchange,
  shapes: Mapping[str, tuple[int, ...]],
  *,
  repairs: bool = False,
) -> list[Group]:
  """The groups that a run has recorded, among tensors of these shapes.

  Raises:
    DamagedRun: the record and its copy are damaged.
  """

  def decode(data: bytes) -> list[Group]:
    groups: list[Group] = wire.unframe(_KIND, data, list[tuple[str, ...]])
    for group in groups:
      found = {shapes.get(name) for name in group}
      if len(found) != 1 or None in found:
        raise ValueError(f"{group} are no parameters of one shape")
    return groups

  what = "which weights are tied"
  return read_either_copy(exchange, _KEYS, decode, what, repairs=repairs) or []


def write_ties(exchange: Exchange, groups: Collection[Group]) -> None:
  """Records the run's groups."""
  for key in _KEYS:
    exchange.put(key, wire.frame(_KIND, sorted(groups)), durable=True)


class Ties:
  """Watches which groups the loop's steps keep equal.

  `groups` may be tied. Those that are `known` were also seen to change.
  """

  def __init__(self, groups: Iterable[Group]) -> None:
    self.groups = list(groups)
    self.known: list[Group] = []
    self._before: dict[str, jax.Array] | None = None

  def adopt(self, recorded: list[Group]) -> None:
    """Takes the groups that the run has recorded as known."""
    if recorded:
      taken = {name for group in recorded for name in group}
      others = [group for group in self.groups if taken.isdisjoint(group)]
      self.groups, self.known = [*recorded, *others], recorded
      self._before = None

  def before_step(self, step: int, get: GetTensor) -> None:
    """Notes the values that a step begins with, if it is to be looked at."""
    if self.groups and (step.bit_count() == 1 or step % _LOOK_EVERY == 0):
      self._before = self._hash(get)

  def after_step(self, get: GetTensor) -> None:
    """Drops what the step has untied. It waits for a step that it looks at."""
    if self._before is not None:
      self.compare(get)

  def compare(self, get: GetTensor) -> None:
    """Splits the groups into the parts whose tensors are equal now."""
    new = {name: int(x) for name, x in self._hash(get).items()}
    # The step may have donated its inputs, so only their hashes are left.
    before, self._before = self._before or {}, None
    changed = {name for name, x in before.items() if int(x) != new[name]}
    groups, known = [], []
    for group in self.groups:
      for part in _find_equal(group, new, get):
        groups.append(part)
        if group in self.known or part[0] in changed:
          known.append(part)
    self.groups, self.known = groups, known

  def _hash(self, get: GetTensor) -> dict[str, jax.Array]:
    return {x: hash_on_devices(get(x)) for group in self.groups for x in group}


def _find_equal(
  group: Group, hashes: Mapping[str, int], get: GetTensor
) -> list[Group]:
  """Returns the sets of two or more paths whose tensors are equal.

  The hashes only save the comparisons of tensors that certainly differ.
  """
  parts: list[list[str]] = []
  for name in group:
    for part in parts:
      if hashes[part[0]] == hashes[name] and are_equal(get(part[0]), get(name)):
        part.append(name)
        break
    else:
      parts.append([name])
  return [tuple(part) for part in parts if len(part) > 1]


@jax.jit
def are_equal(first: jax.Array, other: jax.Array) -> jax.Array:
  """Whether two tensors are equal in f32, as a scalar on their devices."""
  return jnp.array_equal(jnp.float32(first), jnp.float32(other), equal_nan=True)


def compare_leaves(first: Leaf, other: Leaf) -> jax.Array | np.bool_:
  """Like `are_equal`, but a CPU waits for the leaves, and compiles nothing."""
  arrays = (x for x in (first, other) if isinstance(x, jax.Array))
  if not all(compiling.is_one_cpu(x.sharding) for x in arrays):
    return cast(jax.Array, are_equal(*map(forms.on_device, (first, other))))
  with np.errstate(over="ignore"):
    x, y = np.asarray(first, np.float32), np.asarray(other, np.float32)
  return np.all((x == y) | (np.isnan(x) & np.isnan(y)))


@jax.jit
def follow_tie(
  equal: jax.Array, first: jax.Array, other: jax.Array
) -> jax.Array:
  """The values of `first` if the two were equal, else those of `other`."""
  return jnp.where(equal, first.astype(other.dtype), other)

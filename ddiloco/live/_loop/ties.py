"""Keeps the tied weights of a user's loop equal.

One array at several paths may be a tied weight, or an initial value that
separate parameters share. Only the loop's steps tell which. So every path is a
tensor of the run, and while the steps keep such paths equal, all of them follow
the first. The run records these groups for whoever reads its parameters.
"""

import collections
from collections.abc import Callable, Collection, Iterable, Mapping

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.engine.ports import Exchange
from ddiloco.live.log import logger
from ddiloco.protocol import keys, wire

Group = tuple[str, ...]  # of paths
Sums = Callable[[list[str]], jax.Array]  # a checksum of each of these tensors
_KEY, _KIND = keys.TIED, "tied"
_LOOK_EVERY = 256  # steps; before that, at each power of two


def shared(leaves: Mapping[str, object], names: Iterable[str]) -> list[Group]:
  """The groups of these paths that have one array."""
  paths = collections.defaultdict(list)
  for name in names:
    if isinstance(leaves[name], jax.Array | np.ndarray):
      paths[id(leaves[name])].append(name)
  return [tuple(group) for group in paths.values() if len(group) > 1]


def read(
  exchange: Exchange, shapes: Mapping[str, tuple[int, ...]]
) -> list[Group]:
  """The groups that a run has recorded, among tensors of these shapes."""
  if (item := exchange.get(_KEY)) is None:
    return []
  try:
    groups: list[Group] = wire.unframe(_KIND, item.value, list[tuple[str, ...]])
    for group in groups:
      if len({shapes[name] for name in group}) != 1:
        raise ValueError(f"{group} have different shapes")
  except (KeyError, ValueError) as error:
    logger.warning("the run's record of tied weights is ignored: %r", error)
    return []
  return groups


def write(exchange: Exchange, groups: Collection[Group]) -> None:
  """Records the run's groups."""
  exchange.put(_KEY, wire.frame(_KIND, sorted(groups)), durable=True)


class Ties:
  """Watches which groups the loop's steps keep equal.

  `groups` may be tied. Those that are `known` were also seen to change.
  """

  def __init__(self, groups: Iterable[Group]) -> None:
    self.groups = list(groups)
    self.known: list[Group] = []
    self._before: jax.Array | None = None

  def adopt(self, recorded: list[Group]) -> None:
    """Takes the groups that the run has recorded as known."""
    if recorded:
      taken = {name for group in recorded for name in group}
      others = [group for group in self.groups if taken.isdisjoint(group)]
      self.groups, self.known = [*recorded, *others], recorded
      self._before = None

  def before_step(self, step: int, sums: Sums) -> None:
    """Notes the values that a step begins with, if it is to be looked at."""
    if self.groups and (step.bit_count() == 1 or step % _LOOK_EVERY == 0):
      self._before = sums(self._names())

  def after_step(self, sums: Sums) -> None:
    """Drops what the step has untied. It waits for a step that it looks at."""
    before, self._before = self._before, None
    if before is None:
      return
    names = self._names()
    old = dict(zip(names, np.asarray(before), strict=True))
    new = dict(zip(names, np.asarray(sums(names)), strict=True))
    groups, known = [], []
    for group in self.groups:
      equal = collections.defaultdict(list)
      for name in group:
        equal[new[name]].append(name)
      for part in (tuple(x) for x in equal.values() if len(x) > 1):
        groups.append(part)
        if group in self.known or new[part[0]] != old[part[0]]:
          known.append(part)
    self.groups, self.known = groups, known

  def _names(self) -> list[str]:
    return [name for group in self.groups for name in group]


@jax.jit
def are_equal(first: jax.Array, other: jax.Array) -> jax.Array:
  """Whether two tensors are equal in f32, as a scalar on their devices."""
  return jnp.array_equal(jnp.float32(first), jnp.float32(other))


@jax.jit
def following(
  equal: jax.Array, first: jax.Array, other: jax.Array
) -> jax.Array:
  """The values of `first` if the two were equal, else those of `other`."""
  return jnp.where(equal, first.astype(other.dtype), other)

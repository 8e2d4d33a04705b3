"""Checks the pytree of a loop's parameters, and decides which leaves merge."""

import collections
import operator
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo import compiling, finite
from ddiloco.algo.fragments import frozen_paths, named_leaves
from ddiloco.config import Config, ConfigError
from ddiloco.engine.arrays import jax_settings
from ddiloco.loop.interfaces import InPlaceLeaf
from ddiloco.loop.leaves import (
  Form,
  Leaf,
  Leaves,
  Shape,
  cast,
  dtype_of,
  homes_of,
  in_form,
  is_float,
  on_device,
  to_home,
)

if TYPE_CHECKING:
  pass

_NUMERIC = (jax.Array, np.ndarray, np.generic, int, float, complex, InPlaceLeaf)
_F32 = np.dtype(np.float32)
_FLOAT64_MAX = 2**20  # From here on, float32 has no tenths.
_FLAX_FP8 = "_overwrite_with_gradient"
_get_aval = operator.attrgetter("aval")


def numeric_leaves(tree: Any, what: str = "params") -> Leaves:
  """The leaves by their paths; `ConfigError` unless all are numbers."""
  named = named_leaves(tree)
  for name, leaf in named:
    is_text = isinstance(leaf, np.ndarray) and leaf.dtype.kind in "OSU"
    if is_text or not isinstance(leaf, _NUMERIC):
      raise ConfigError(
        f"{what} has {name!r} as a {type(leaf).__name__}: give a pytree of "
        "arrays (of a TrainState: state.params)."
      )
  leaves = dict(named)
  if len(leaves) < len(named):
    [(name, _)] = collections.Counter(x for x, _ in named).most_common(1)
    raise ConfigError(f"{what} has the path {name!r} twice: rename one leaf.")
  return leaves


def _is_stacked(leaf: Leaf) -> bool:
  """Whether each of the leaf's devices has one row of it, as under pmap."""
  return (
    isinstance(leaf, jax.Array)
    and leaf.is_fully_addressable
    and leaf.shape[:1] == (leaf.sharding.num_devices,)
    and leaf.sharding.shard_shape(leaf.shape) == (1, *leaf.shape[1:])
  )


def is_replicated(leaves: Leaves, stored: Mapping[str, Shape] | None) -> bool:
  """Whether these are the replicas of a model, as pmap takes them.

  The shapes that a run has `stored` decide. For a new run, rows of constants
  prove nothing: a sharded model may start from zeros.
  """
  floats = {name: x for name, x in leaves.items() if is_float(x)}
  if not all(map(_is_stacked, floats.values())):
    return False
  if stored is not None:
    return all(stored.get(name) == x.shape[1:] for name, x in floats.items())
  varies = False
  for leaf in floats.values():
    # It reads a copy, because JAX keeps the values with the array.
    first, *others = np.asarray(jnp.copy(on_device(leaf)))
    if not others or not all(np.array_equal(first, x) for x in others):
      return False
    varies = varies or bool(first.size and first.min() != first.max())
  return varies


def describe_tensors(
  params: Any, config: Config
) -> dict[str, jax.ShapeDtypeStruct]:
  """The shapes of a new run's tensors; none if the parameters are refused."""
  try:
    with jax_settings.isolate():
      replicated = is_replicated(numeric_leaves(params), None)
      frozen = config.sync.frozen
      tree = Tree(params, frozen, replicated=replicated, collective=False)
  except ConfigError:  # The island raises it again when it starts.
    return {}
  return {k: jax.ShapeDtypeStruct(x, _F32) for k, x in tree.shapes.items()}


class Tree:
  """The structure of a loop's parameters, and what is done with each leaf.

  Floating-point leaves are `merged`. Frozen leaves are not, but they are among
  the run's tensors, which `shapes` has. Others, such as counters and random
  keys, are unknown to the run.
  """

  def __init__(
    self, params: Any, frozen: str, *, replicated: bool, collective: bool
  ) -> None:
    """Takes `sync.frozen`; raises `ConfigError`."""
    self.collective = collective
    self._structure: Any = jax.tree.structure(params)
    leaves = numeric_leaves(params)
    self._names = list(leaves)
    self._types: list[Any] | None = None
    # It is replaced when `leaves` finds other types; None: they are unknown.
    self.signature: object = None
    try:
      left_out = frozen_paths(self._names, frozen)
    except ValueError as error:
      raise ConfigError(f"sync.frozen = {frozen!r}: {error}.") from error
    self.merged: list[str] = []
    self.shapes: dict[str, Shape] = {}
    for name, leaf in sorted(leaves.items()):
      dtype = dtype_of(leaf)
      if name not in left_out:
        if jnp.issubdtype(dtype, jnp.complexfloating):
          raise ConfigError(
            f"params has {name!r} as {dtype}, which cannot be merged. Store "
            "its real and imaginary parts, or name it in sync.frozen."
          )
        if not is_float(leaf):
          continue
        self.merged.append(name)
      if not jnp.issubdtype(dtype, jax.dtypes.prng_key):
        self.shapes[name] = np.shape(leaf)[replicated and _is_stacked(leaf) :]
    if not self.merged:
      raise ConfigError(
        "params has no floating-point array to train. Give the model's "
        "parameters (of a TrainState: state.params)."
      )
    _refuse_fp8_statistics(self.merged, frozen)
    _refuse_large_float64({name: leaves[name] for name in self.merged})

  def leaves(self, params: Any) -> Leaves:
    """The leaves by their paths; `ValueError` if they are not the run's."""
    try:  # This is done in every step, so the quick way comes first.
      flat = self._structure.flatten_up_to(params)
      if (types := list(map(_get_aval, flat))) == self._types:
        self._types = types  # the next step's are the very same objects
        return dict(zip(self._names, flat, strict=True))
    except ValueError, AttributeError:
      types = None
    leaves = numeric_leaves(params)
    for name in sorted(leaves.keys() | set(self._names)):
      self._check(name, leaves.get(name))
    self._types = types if all(map(_is_array, leaves.values())) else None
    self.signature = object() if self._types else None
    return leaves

  def _check(self, name: str, leaf: Leaf | None) -> None:
    shape = self.shapes.get(name)
    if leaf is not None and name in self._names:
      if shape is None:
        if not is_float(leaf):
          return
      elif is_float(leaf) or name not in self.merged:
        stacked = _is_stacked(leaf) and leaf.shape[1:] == shape
        if stacked or np.shape(leaf) == shape:
          return
    found = "absent" if leaf is None else (np.shape(leaf), dtype_of(leaf))
    known = "absent" if name not in self._names else "a leaf that is no float"
    if shape is not None:
      known = f"{'floats' if name in self.merged else 'an array'} {shape}"
    raise ValueError(
      f"the step returned {name!r} as {found}, but the run has it as {known}."
    )

  def build(self, leaves: Leaves) -> Any:
    """The pytree of these leaves."""
    return self._structure.unflatten([leaves[name] for name in self._names])

  def forms(self, leaves: Leaves) -> dict[str, Form]:
    """The form of each of the run's tensors."""
    return {n: Form.of(leaves[n], shape) for n, shape in self.shapes.items()}

  def is_in_place(self, leaves: Leaves) -> bool:
    """Whether these are `InPlaceLeaf`s."""
    return isinstance(leaves[self.merged[0]], InPlaceLeaf)

  def homes(self, leaves: Leaves) -> dict[str, Sharding]:
    """The home of each of the run's tensors."""
    if self.is_in_place(leaves):
      host = jax.sharding.make_single_device_sharding(compiling.host_device())
      return dict.fromkeys(self.shapes, host)
    homes = homes_of(list(self.forms(leaves).values()), self.collective)
    return dict(zip(self.shapes, homes, strict=True))

  def tensors(
    self, leaves: Leaves, homes: Mapping[str, Sharding]
  ) -> dict[str, jax.Array]:
    """The run's tensors at their homes, the merged ones in f32."""
    forms = self.forms(leaves)
    for name in self.merged:
      if forms[name].sharding is None:  # NumPy converts it, without a program.
        forms[name] = forms[name]._replace(dtype=_F32)
    tensors = {x: to_home(leaves[x], forms[x], homes[x]) for x in forms}
    for name in self.merged:
      (tensors[name],) = cast([tensors[name]], [_F32])
    return tensors

  def with_tensors(self, like: Leaves, tensors: dict[str, Any]) -> Leaves:
    """The leaves `like`, with the values of the run's merged f32 tensors.

    Each is taken out of `tensors`, so that it is freed once it is converted.
    """
    if self.is_in_place(like):
      return like | {x: like[x].assign(tensors.pop(x)) for x in self.merged}
    forms = self.forms(like)
    return like | {x: in_form(tensors.pop(x), forms[x]) for x in self.merged}


def _refuse_fp8_statistics(merged: Sequence[str], frozen: str) -> None:
  """Flax and Keras keep them among the parameters; merges can negate them."""
  histories = [x for x in merged if x.endswith("_amax_history")]
  stems = tuple(x.removesuffix("amax_history") for x in histories)
  known = {*histories, *(f"{stem}scale" for stem in stems)}
  if any(_FLAX_FP8 in x for x in merged):
    pattern = f"{frozen}|{_FLAX_FP8}" if frozen else _FLAX_FP8
  elif paths := [x for x in merged if x in known]:
    pattern = finite.make_pattern(paths, merged, frozen)
  else:
    return
  raise ConfigError(
    "the parameters include FP8 statistics, which each learner must keep for "
    f'itself. Join a new run with sync={{"frozen": {pattern!r}}}.'
  )


def _refuse_large_float64(leaves: Leaves) -> None:
  for name, leaf in leaves.items():
    if dtype_of(leaf) != np.float64:
      continue
    parts = [leaf]
    if isinstance(leaf, jax.Array):  # The copy's values are not kept with it.
      parts = [jnp.copy(on_device(x.data)) for x in leaf.addressable_shards]
    largest = max(np.abs(np.asarray(x)).max(initial=0) for x in parts)
    if _FLOAT64_MAX <= largest < np.inf:
      raise ConfigError(
        f"params has {name!r} as float64 with values of up to {largest:.3g}, "
        "but a run stores float32, whose values there are "
        f"{np.spacing(largest) * 2**29:.3g} apart. Train its difference from a "
        "constant instead. If that precision is enough, make it float32."
      )


def _is_array(leaf: Leaf) -> bool:
  return isinstance(leaf, jax.Array | InPlaceLeaf)

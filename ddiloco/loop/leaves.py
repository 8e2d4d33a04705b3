"""Converts the leaves of a user's loop to what a learner needs, and back.

A learner computes on committed arrays that share one list of devices, lie in
those devices' own memory, and have automatic mesh axes. Such a sharding is a
leaf's home. The loop's own leaves may be anything that JAX takes, and each goes
back in the form in which it came.

The module also defines what a learner needs of a framework whose tensors change
in place.
"""

import abc
import collections
import functools
import math
import operator
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec, Sharding

from ddiloco.algo import compiling, finite
from ddiloco.algo.fragments import frozen_paths, named_leaves
from ddiloco.algo.meshes import automatic
from ddiloco.algo.packing import Segment
from ddiloco.config import Config, ConfigError
from ddiloco.engine.arrays import jax_settings
from ddiloco.engine.arrays.placing import put
from ddiloco.engine.learner.squares import Kind
from ddiloco.loop.pending import Fetched, Pending

if TYPE_CHECKING:
  from ddiloco.loop.buffers import Buffers

Index = tuple[slice, ...]  # The empty one stands for the whole tensor.


class Moment(NamedTuple):
  """An optimizer's tensors from which a leaf's squared gradients follow."""

  kind: Kind
  arrays: Sequence[Any]


Allocate = Callable[[Sequence[jax.ShapeDtypeStruct]], list[np.ndarray]]


class Transfers(Protocol):
  """Moves the segments of a fragment between the host and in-place leaves."""

  def copy_out(
    self,
    leaves: Sequence[Any],
    segments: Sequence[Segment],
    specs: Sequence[jax.ShapeDtypeStruct],
    allocate: Allocate,
  ) -> tuple[list[np.ndarray], Callable[[], None]]:
    """Begins to fill new arrays; returns them, and what waits until they are.

    They come from `allocate`, unless a device needs special memory.
    """

  def stage(
    self,
    leaves: Sequence[Any],
    segments: Sequence[Segment],
    change: Sequence[np.ndarray],
  ) -> Callable[[Sequence[Any]], None]:
    """Returns what adds these arrays to the leaves, without waiting.

    Any thread may call this during a step, but the result only between steps.
    """

  def convert(self, values: np.ndarray, target: np.ndarray) -> None:
    """Copies values to an array of another type, on the framework's threads."""


class InPlaceLeaf(abc.ABC):
  """A tensor that is read and written in pieces, and never replaced."""

  has_changed = False  # whether `assign` has ever changed a value
  writes = 0  # how often the learner has changed a piece

  @property
  @abc.abstractmethod
  def shape(self) -> tuple[int, ...]:
    """The tensor's shape."""

  @property
  @abc.abstractmethod
  def dtype(self) -> np.dtype:
    """The tensor's floating-point type."""

  @property
  @abc.abstractmethod
  def aval(self) -> object:
    """What must stay the same from step to step, as for a JAX array."""

  @abc.abstractmethod
  def read(self, index: Index) -> np.ndarray:
    """Returns a copy of a piece in float32."""

  @property
  @abc.abstractmethod
  def transfers(self) -> Transfers:
    """What moves fragments, for all leaves of its model."""

  @abc.abstractmethod
  def keep_range(
    self, index: Index, low: float, high: float
  ) -> Callable[[], None]:
    """Returns what clips a piece later, to the bounds that it keeps now."""

  @abc.abstractmethod
  def equals(self, values: np.ndarray) -> bool:
    """Whether the tensor has these values, rounded to its type."""

  @abc.abstractmethod
  def write(self, index: Index, values: np.ndarray) -> None:
    """Rounds values to the tensor's type, and stores them in it."""

  @abc.abstractmethod
  def sample(self, index: Index) -> Fetched:
    """Copies a few values as a vector, without waiting for the device."""

  @abc.abstractmethod
  def measure_sizes(
    self, index: Index, moment: Moment | None
  ) -> Pending | None:
    """Returns a piece's gradient sizes, by default from its own optimizer.

    They form a vector, as in `size_bytes`.
    """

  @abc.abstractmethod
  def has_stale_copy(self) -> bool:
    """Whether an optimizer holds a copy of it that `write` does not reach."""

  def merge(self, index: Index, values: np.ndarray) -> None:
    """Like `write`, but keeps what float32 cannot show of the old values."""
    self.write(index, values)

  @property
  def size(self) -> int:
    """The number of its values."""
    return math.prod(self.shape)

  def assign(self, values: np.ndarray) -> "InPlaceLeaf":
    """Overwrites the whole tensor, and returns it."""
    values = np.asarray(values, np.float32)
    self.has_changed = self.has_changed or not self.equals(values)
    self.write((), values)
    return self

  def __array__(
    self, dtype: np.dtype | None = None, copy: bool | None = None
  ) -> np.ndarray:
    """Returns a copy of the whole tensor."""
    return self.read(()).astype(dtype or self.dtype, copy=False)


class ProcessGroup(Protocol):
  """Processes that each hold the same parameters, and are one learner."""

  leads: bool  # whether this process is the one that uses the exchange

  @property
  def is_open(self) -> bool:
    """Whether the processes can still reach each other."""

  def broadcast(self, data: bytes = b"") -> bytes:
    """Returns the leader's data, and copies the pieces that it has written."""

  def keep_alive(self) -> None:
    """Restarts the timeout of those that wait for the leader's `broadcast`."""


class InPlaceModel(Protocol):
  """The parameters that a loop has joined with."""

  params: object  # as the loop has passed them

  @property
  def group(self) -> ProcessGroup | None:
    """The processes that hold replicas of them, if there are several."""

  def list_leaves(self, params: object) -> Mapping[str, InPlaceLeaf]:
    """Returns the trainable tensors by their paths.

    It returns the previous mapping only if they have their forms and places.
    """

  def list_stored(self, paths: Collection[str]) -> Mapping[str, InPlaceLeaf]:
    """Returns the trainable tensors, and frozen ones that have these paths."""

  def list_state(self, state: object) -> Mapping[str, InPlaceLeaf] | None:
    """Returns the tensors to average; None if they are not the framework's."""

  def list_buffers(self, paths: Collection[str] = ()) -> "Buffers":
    """Returns a module's tensors that are neither trainable nor at `paths`."""

  def watch(self, *, is_new: bool) -> None:
    """Begins to notice optimizers. Keeps the weights, unless the run is new."""

  def undo_restore(self, *, is_replaced: bool) -> bool:
    """Puts those back if the first step began elsewhere; says if it did.

    If no gradient shows that, it assumes so for a model that `is_replaced`.
    """

  def stop_watching(self) -> None:
    """Forgets those weights, and notices no more optimizers."""

  def sample(
    self, leaves: Sequence[InPlaceLeaf], *, is_listed: bool = False
  ) -> Callable[[], bytes]:
    """Copies a few values of each leaf; the result reads them from a device.

    It is faster if the script has not run since `list_leaves`. All calls with
    `is_listed` must have the same paths.
    """

  def finish_step(self, loss: object) -> tuple[object, Pending | None]:
    """Finds master weights, in the loop's thread.

    Returns the loss without the framework's tensors, and what is ready when the
    step is. That is None if the loop is not to run ahead of its devices.
    """


Leaf = Any  # a JAX or NumPy array, an `InPlaceLeaf`, or a number
Leaves = dict[str, Leaf]  # by their paths
Shape = tuple[int, ...]
_NUMERIC = (jax.Array, np.ndarray, np.generic, int, float, complex, InPlaceLeaf)
_F32 = np.dtype(np.float32)
_FLOAT64_MAX = 2**20  # From here on, float32 has no tenths.
_FLAX_FP8 = "_overwrite_with_gradient"
_get_aval = operator.attrgetter("aval")


class Form(NamedTuple):
  """All that is known of a leaf but its values."""

  kind: Callable[..., Any]  # its class, or what stores new values in it
  shape: Shape  # without the axis of the replicas
  dtype: np.dtype
  sharding: Sharding | None  # None: it is on the host
  committed: bool
  replicas: int  # on a leading axis, as pmap has them; 0: no such axis

  @classmethod
  def of(cls, leaf: Leaf, shape: Shape) -> "Form":
    """The form of a leaf that stands for a tensor of this shape."""
    if isinstance(leaf, InPlaceLeaf):
      return cls(leaf.assign, shape, leaf.dtype, None, False, 0)
    if not isinstance(leaf, jax.Array):
      kind = np.ndarray if isinstance(leaf, np.ndarray) else type(leaf)
      return cls(kind, shape, dtype_of(leaf), None, False, 0)
    replicas = leaf.shape[0] if leaf.ndim > len(shape) else 0
    where = leaf.sharding, leaf.committed
    return cls(jax.Array, shape, leaf.dtype, *where, replicas)

  @property
  def device_dtype(self) -> np.dtype:
    """The type of its values on a device."""
    return np.dtype(jax.dtypes.canonicalize_dtype(self.dtype))


def dtype_of(leaf: Leaf) -> np.dtype:
  """The type of an array's values, or that of a number."""
  return leaf.dtype if hasattr(leaf, "dtype") else np.asarray(leaf).dtype


def is_float(leaf: Leaf) -> bool:
  """Whether a leaf holds real floating-point numbers."""
  return bool(jnp.issubdtype(dtype_of(leaf), jnp.floating))


# --- Homes --------------------------------------------------------------------


def homes_of(forms: Sequence[Form], collective: bool) -> list[Sharding]:
  """The home of each leaf; it is replicated unless it lies with the others.

  In a `collective` island, the homes span all processes.
  """
  own = [_own_home(form, collective) for form in forms]
  widest = max(filter(None, own), key=lambda x: x.num_devices, default=None)
  if widest is None:
    widest = _on(jax.devices()) if collective else jnp.zeros(()).sharding
  devices = _devices(widest)
  processes = {device.process_index for device in devices}
  if collective and len(processes) < jax.process_count():
    raise ConfigError(
      f"the parameters lie on {len(processes)} of {jax.process_count()} JAX "
      "processes, but an island has one process or all of them. Initialize "
      "jax.distributed separately for each island."
    )
  others = _replicated(widest)
  return [x if x and _devices(x) == devices else others for x in own]


def _own_home(form: Form, collective: bool) -> Sharding | None:
  sharding = form.sharding
  if sharding is None or (collective and sharding.is_fully_addressable):
    return None
  sharding = _in_device_memory(sharding)
  return _replicated(sharding) if form.replicas else automatic(sharding)


def _in_device_memory(sharding: Sharding) -> Sharding:
  kind = _find_default_memory(sharding)
  if kind is None or sharding.memory_kind in (kind, None):
    return sharding
  return sharding.with_memory_kind(kind)


@functools.lru_cache(maxsize=1024)
def _find_default_memory(sharding: Sharding) -> str | None:
  devices: set[Any] = sharding.addressable_devices  # JAX ships no type.
  return next((device.default_memory().kind for device in devices), None)


def on_device(leaf: Leaf) -> Leaf:
  """The leaf, or a copy if it is offloaded, as to `pinned_host` memory."""
  if not isinstance(leaf, jax.Array):
    return leaf
  where = _in_device_memory(leaf.sharding)
  return leaf if where is leaf.sharding else _loader(where)(leaf)


@functools.cache
def _loader(where: Sharding) -> Callable[[jax.Array], jax.Array]:
  # On a CPU, `device_put` alone fails for a program's offloaded result.
  return jax.jit(
    lambda x: jax.device_put(x, jax.memory.Space.Device), out_shardings=where
  )


def _devices(sharding: Sharding) -> tuple[Any, ...]:
  if isinstance(sharding, NamedSharding):
    return _mesh_devices(sharding.mesh)
  return tuple(sorted(sharding.device_set, key=lambda device: device.id))


@functools.lru_cache(maxsize=16)
def _mesh_devices(mesh: Mesh) -> tuple[Any, ...]:
  return tuple(mesh.devices.flat)


def _on(devices: Sequence[Any]) -> Sharding:
  return NamedSharding(Mesh(np.array(devices), "devices"), PartitionSpec())


def _replicated(sharding: Sharding) -> Sharding:
  if isinstance(sharding, NamedSharding):
    return automatic(NamedSharding(sharding.mesh, PartitionSpec()))
  return sharding if sharding.num_devices == 1 else _on(_devices(sharding))


def to_home(leaf: Leaf, form: Form, home: Sharding) -> jax.Array:
  """A leaf at its home. It may share the leaf's memory."""
  if form.sharding is None:
    return put([np.array(leaf, form.device_dtype)], [home])[0]
  leaf = on_device(leaf)
  if form.replicas:
    leaf = jax.device_put(leaf, automatic(leaf.sharding))
    leaf = _first_replica(_replicated(leaf.sharding))(leaf)
  return moved(leaf, home)


def moved(array: jax.Array, where: Sharding) -> jax.Array:
  """A committed array with this sharding; no copy if it lies there already."""
  if array.sharding == where:
    return committed(array)
  if array.is_fully_addressable and not where.is_fully_addressable:
    # Only replicated homes are given to a process's own arrays. device_put
    # would compare the values of all processes.
    copies = [jax.device_put(array, x) for x in where.addressable_devices]
    return jax.make_array_from_single_device_arrays(array.shape, where, copies)
  return jax.device_put(array, where)


def from_home(array: jax.Array, form: Form) -> Leaf:
  """An array of the leaf's `device_dtype`, in the leaf's form."""
  where = form.sharding
  if where is None or where.is_fully_addressable:
    if not array.is_fully_addressable:
      array = array.addressable_data(0)
  if where is None:
    values = np.array(array, form.dtype)
    return values if form.kind is np.ndarray else form.kind(values)
  if form.replicas:
    stacked = _in_device_memory(where)
    stack = _stacker(form.replicas, automatic(stacked))
    array = stack(moved(array, _replicated(stacked)))
  array = moved(array, where)
  return array if form.committed else uncommitted(array)


def committed(array: jax.Array) -> jax.Array:
  """The array, bound to the devices on which it lies."""
  if array.committed:
    return array
  if array.sharding.num_devices == 1:
    try:  # device_put would take a fifth of the time that island.step needs.
      return _relabelled(array, committed=True)
    except TypeError:
      pass
  return jax.device_put(array, array.sharding)


def uncommitted(array: jax.Array) -> jax.Array:
  """The array, free to follow the other arguments of a jitted function."""
  if not array.committed or array.sharding.num_devices > 1:
    return array
  try:  # JAX's public way leads through the host.
    return _relabelled(array, committed=False)
  except TypeError:
    return jax.device_put(np.array(array))


def _relabelled(array: jax.Array, *, committed: bool) -> jax.Array:
  """The same buffer on one device; `TypeError` if JAX's internals change."""
  kind: Any = type(array)
  return kind(array.aval, array.sharding, [array], committed=committed)


@functools.cache
def _first_replica(where: Sharding) -> Callable[[jax.Array], jax.Array]:
  return jax.jit(lambda x: x[0], out_shardings=where)


@functools.cache
def _stacker(count: int, where: Sharding) -> Callable[[jax.Array], jax.Array]:
  return jax.jit(
    lambda x: jnp.broadcast_to(x, (count, *x.shape)), out_shardings=where
  )


def cast(
  arrays: Sequence[jax.Array], dtypes: Sequence[np.dtype]
) -> tuple[jax.Array, ...]:
  """The arrays with these types; those that have theirs are not copied."""
  result = list(arrays)
  other = [i for i, x in enumerate(arrays) if x.dtype != dtypes[i]]
  if not other:
    return tuple(result)
  is_divided = compiling.is_divided([arrays[i].sharding for i in other])
  for group in [[i] for i in other] if is_divided else [other]:
    wanted = tuple((dtypes[i], arrays[i].sharding) for i in group)
    new = _caster(wanted)([arrays[i] for i in group])
    for i, array in zip(group, new, strict=True):
      result[i] = array
  return tuple(result)


@functools.cache
def _caster(
  wanted: tuple[tuple[np.dtype, Sharding], ...],
) -> Callable[[list[jax.Array]], list[jax.Array]]:
  def convert(arrays: list[jax.Array]) -> list[jax.Array]:
    pairs = zip(arrays, wanted, strict=True)
    return [x.astype(dtype) for x, (dtype, _) in pairs]

  return jax.jit(convert, out_shardings=[where for _, where in wanted])


def in_form(tensor: jax.Array, form: Form) -> Leaf:
  """An f32 tensor at its home, as a leaf of this form."""
  return from_home(cast([tensor], [form.device_dtype])[0], form)


# --- Trees --------------------------------------------------------------------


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

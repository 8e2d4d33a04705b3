"""Converts the leaves of a user's loop to what a learner needs, and back.

A learner computes on committed arrays that share one list of devices, lie in
those devices' own memory, and have automatic mesh axes. Such a sharding is a
leaf's home. The loop's own leaves may be anything that JAX takes, and each goes
back in the form in which it came.
"""

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec, Sharding

from ddiloco.algo import compiling
from ddiloco.algo.meshes import automatic
from ddiloco.config import ConfigError
from ddiloco.engine.arrays.placing import put
from ddiloco.loop.interfaces import InPlaceLeaf

if TYPE_CHECKING:
  pass


Leaf = Any  # a JAX or NumPy array, an `InPlaceLeaf`, or a number
Leaves = dict[str, Leaf]  # by their paths
Shape = tuple[int, ...]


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

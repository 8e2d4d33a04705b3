"""Handles the tensors of a loop's model that the run does not merge.

Here, all of them are called buffers. Only training shows whether one is
constant. `ddiloco.loop.keeper` stores those that change. The constant ones are
compared with the run's, and a model whose frozen weights differ is refused.

The exchange does not store constant tensors, so it holds their summaries
instead. Two tensors count as equal if rounding explains their difference: one
may have been cast to another type, or computed on another processor.
"""

import enum
import functools
import hashlib
import math
import pathlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import msgspec
import numpy as np
import xxhash
from jax.experimental import multihost_utils

from ddiloco.algo.finite import format_paths
from ddiloco.config import ConfigError
from ddiloco.engine.arrays.placing import put
from ddiloco.engine.arrays.programs import hash_on_devices, hash_on_host
from ddiloco.live.log import logger
from ddiloco.live.run.copies import read_either_copy
from ddiloco.loop import initial
from ddiloco.loop import leaves as leaves_lib
from ddiloco.loop.leaves import Form, Leaf
from ddiloco.loop.pending import Fetched, Pending
from ddiloco.protocol import keys, wire
from ddiloco.store.interface import Exchange

_SKETCH_SIZE = 16
_AXIS_MAX = 2**20  # of a tensor that gets a sketch, whose signs take memory
_FLOAT16_MAX = 65504.0
_STATISTIC = re.compile(r"(running|moving|renorm)_\w+|num_batches_tracked")


class Kind(enum.Enum):
  """What a tensor is to its model."""

  SAVED = enum.auto()  # It is saved with the model.
  CACHE = enum.auto()  # It is not, so the run does not store it either.
  PARAMETER = enum.auto()  # of a module, without `requires_grad`
  LEAF = enum.auto()  # The loop keeps it local with `sync.frozen`.


class Summary(msgspec.Struct, frozen=True, array_like=True):
  """Enough of a tensor to compare it with another. Runs store these."""

  checksum: int
  # Random projections, whose distance estimates that of two tensors. Only
  # floating-point tensors without NaN have them.
  sketch: tuple[float, ...] = ()
  dtype: str = ""
  shape: tuple[int, ...] | None = None


UNSET = Summary(0)  # of a buffer that is None


class Buffer(Protocol):
  """A tensor that is not merged."""

  @property
  def kind(self) -> Kind:
    """What it is to its model."""

  def digest(self) -> bytes | jax.Array | Fetched:
    """Returns something small that changes with the values.

    It takes at most two passes over them, on their device.
    """

  def summarize(self) -> Summary:
    """Returns the summary of its values."""

  def read(self) -> np.ndarray:
    """Returns a copy of its values, in a type that NumPy has."""

  def read_later(self, bytes_max: int) -> tuple[Pending, int] | None:
    """Like `read`, without waiting for its device; also returns its bytes.

    Returns None if it is larger, or if only `read` can read it.
    """

  def write(self, values: np.ndarray) -> None:
    """Replaces its values, also by ones of another shape."""


Buffers = Mapping[str, Buffer]  # by their paths


class ArrayBuffer(NamedTuple):
  """The `Buffer` of an array of JAX or NumPy.

  If the array spans processes, all of them must make the same calls.
  """

  leaf: Leaf
  assign: Callable[[Leaf], object]
  kind: Kind = Kind.SAVED
  shape: tuple[int, ...] | None = None  # without pmap's axis; None: the leaf's

  @property
  def _form(self) -> Form:
    shape = np.shape(self.leaf) if self.shape is None else self.shape
    return Form.of(self.leaf, shape)

  def _move_home(self) -> jax.Array:
    form = self._form
    (home,) = leaves_lib.homes_of([form], collective=False)
    return leaves_lib.to_home(self.leaf, form, home)

  def digest(self) -> bytes | jax.Array:
    """See `Buffer`."""
    if not isinstance(self.leaf, jax.Array):
      return xxhash.xxh3_64_digest(np.asarray(self.leaf).tobytes())
    checksum: jax.Array = hash_on_devices(self._move_home())
    return checksum

  def summarize(self) -> Summary:
    """See `Buffer`."""
    dtype = self._form.dtype
    if not isinstance(self.leaf, jax.Array):
      values = np.asarray(self.leaf, self._form.device_dtype)
      return summarize(hash_on_host(values), values, dtype.name)
    tensor = self._move_home()
    return summarize(int(hash_on_devices(tensor)), tensor, dtype.name)

  def read_later(self, bytes_max: int) -> None:
    """See `Buffer`."""

  def read(self) -> np.ndarray:
    """See `Buffer`."""
    values = self.leaf
    if isinstance(values, jax.Array):
      values = self._move_home()
      if not (values.is_fully_addressable or values.is_fully_replicated):
        values = multihost_utils.process_allgather(values, tiled=True)
    dtype = self._form.dtype
    return np.array(values, dtype if dtype.isbuiltin == 1 else np.float32)

  def write(self, values: np.ndarray) -> None:
    """See `Buffer`."""
    form = self._form._replace(shape=values.shape)
    if form.sharding is None:
      own = values.astype(form.dtype)
      self.assign(own if form.kind is np.ndarray else form.kind(own))
    else:
      homes = leaves_lib.homes_of([form], collective=False)
      (tensor,) = put([values.astype(form.device_dtype)], homes)
      self.assign(leaves_lib.from_home(tensor, form))


def list_leaves(
  leaves: leaves_lib.Leaves, shapes: Mapping[str, tuple[int, ...]]
) -> dict[str, Buffer]:
  """Returns the frozen leaves with these shapes. Writes change `leaves`."""
  return {
    path: ArrayBuffer(
      leaves[path],
      functools.partial(leaves.__setitem__, path),
      Kind.LEAF,
      shape,
    )
    for path, shape in shapes.items()
  }


def write(buffers: Buffers, arrays: Mapping[str, np.ndarray]) -> None:
  """Fills the buffers that have these paths."""
  for path in sorted(buffers.keys() & arrays.keys()):
    buffers[path].write(arrays[path])


def summarize(checksum: int, values: Any, dtype: str) -> Summary:
  """Takes an array of JAX or NumPy, and the name of the tensor's own type."""
  sketch: Iterable[float] = ()
  fits = values.size and max(values.shape, default=1) <= _AXIS_MAX
  if fits and leaves_lib.is_float(values):
    found = _sketch(values)
    if not np.isfinite(found).all():  # as for a mask of -inf
      wide = values.astype(np.float32)
      found = _sketch(wide.clip(-_FLOAT16_MAX, _FLOAT16_MAX))
    sketch = found.tolist() if np.isfinite(found).all() else ()
  return Summary(checksum, tuple(sketch), dtype, tuple(values.shape))


def _sketch(values: Any) -> np.ndarray:
  if isinstance(values, jax.Array):
    return np.asarray(_project_on_devices(values))
  with np.errstate(all="ignore"):
    return np.asarray(_project(values, np.tensordot))


def _project(values: Any, tensordot: Callable[..., Any]) -> Any:
  """Sums the values with fixed random signs, the longest axis first.

  Stored runs hold the results, so this function must not change.
  """
  values = values.astype(np.float32, copy=False).reshape(values.shape or (1,))
  signs = [_make_signs(*axis) for axis in enumerate(values.shape)]
  longest = values.shape.index(max(values.shape))
  sums = tensordot(values, signs.pop(longest), (longest, 0))
  for other in reversed(signs):
    sums = (sums * other).sum(-2)
  return sums


@jax.jit
def _project_on_devices(tensor: jax.Array) -> jax.Array:
  with jax.numpy_rank_promotion("allow"):
    sums: jax.Array = _project(
      tensor, functools.partial(jnp.tensordot, precision="highest")
    )
  return sums


def _make_signs(axis: int, length: int) -> np.ndarray:
  stream = hashlib.shake_128(b"%d" % axis).digest(length * _SKETCH_SIZE // 8)
  bits = np.unpackbits(np.frombuffer(stream, np.uint8))
  return 2 * bits.reshape(length, _SKETCH_SIZE).astype(np.float32) - 1


def list_unset_statistics(buffers: Buffers) -> list[str]:
  """Returns the running statistics, if all still have their default values."""
  paths = [
    path
    for path, x in buffers.items()
    if x.kind is Kind.SAVED and _STATISTIC.fullmatch(path.rpartition("/")[2])
  ]
  are_unset = all(np.isin(buffers[x].read(), (0, 1)).all() for x in paths)
  return paths if are_unset else []


Summaries = Mapping[str, Summary]  # by path
_KEYS, _KIND = (keys.FROZEN, keys.FROZEN_COPY), "frozen"
# The relative distances that count as rounding. That to bfloat16 is below 0.4%.
_SAME_TYPE, _OTHER_TYPE = 1e-3, 1e-2


def read_summaries(
  exchange: Exchange, *, repairs: bool = False
) -> Summaries | None:
  """Returns the run's summaries, if it has any; raises `DamagedRun`."""
  what = "the checksums of the frozen weights"
  return read_either_copy(exchange, _KEYS, _decode, what, repairs=repairs)


def _decode(data: bytes) -> Summaries:
  """Formats up to 16 have only the checksums."""
  recorded = wire.unframe(_KIND, data, dict[str, int | Summary])
  return {k: Summary(x) if type(x) is int else x for k, x in recorded.items()}


def record_frozen(
  exchange: Exchange, own: Summaries, folder: pathlib.Path, saved: Sequence[str]
) -> Summaries:
  """Returns the run's summaries. A run without any gets a loop's `own`.

  For the leaves that are `saved` in the workdir's `folder`, it gets the
  checksums from there. They may be older than this loop, and are those of the
  values that `load_params` returns.
  """
  if (recorded := read_summaries(exchange, repairs=True)) is not None:
    return recorded
  first = dict(own)
  try:
    checksums = initial.read_checksums(folder, saved) if saved else {}
    first |= {
      k: Summary(x) for k, x in checksums.items() if x != own[k].checksum
    }
  except ConfigError as error:
    logger.warning("this loop's frozen parameters become the run's: %s", error)
  exchange.put_if_absent(keys.FROZEN, wire.frame(_KIND, first), durable=True)
  return read_summaries(exchange, repairs=True) or first


def is_same(recorded: Summary, own: Summary, kind: Kind) -> bool:
  """Whether a tensor has the run's values, up to rounding."""
  if recorded.checksum == own.checksum or UNSET in (recorded, own):
    return True
  if recorded.shape != own.shape:
    return kind is Kind.CACHE  # It may be made for another sequence length.
  if not own.sketch or len(own.sketch) != len(recorded.sketch):
    return False
  share = _SAME_TYPE if recorded.dtype == own.dtype else _OTHER_TYPE
  distance = math.dist(recorded.sketch, own.sketch)
  return distance <= share * math.hypot(*recorded.sketch)


def make_error(whose: str, paths: Sequence[str]) -> ConfigError:
  """Returns the refusal of a model that differs in these constant tensors."""
  return ConfigError(
    f"{whose} has other frozen weights or constant buffers than the run: "
    f"{format_paths(paths)}. The run's parameters do not fit them. Load the "
    "values that the run began with first, and use the same seed if they are "
    "random."
  )

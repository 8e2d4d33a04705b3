"""A learner's own checkpoints: its program's state and data position."""

import zlib
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp

from ddiloco.algo.fragments import named_leaves
from ddiloco.config import ConfigError
from ddiloco.engine.compute import Restored
from ddiloco.engine.learner_bytes import plain_as
from ddiloco.live import _checkpoint4
from ddiloco.live.log import logger

_KEEP = 2
_NAMED = 3  # tensors that a message names


class Checkpoints:
  """Orbax checkpoints of one learner, numbered by their data position.

  The position never shrinks over a learner's lives, so the newest complete
  checkpoint is the one with the highest number; one that a kill cut short is
  never listed.
  """

  def __init__(self, directory: Any, *, writes: bool = True):
    """Takes an absolute path, or one of `etils.epath`; `ConfigError`.

    With `writes`, checkpoints that kills have cut short are deleted.
    """
    options = ocp.CheckpointManagerOptions(
      max_to_keep=_KEEP,
      enable_async_checkpointing=False,
      cleanup_tmp_directories=writes,
      # Named, they meet at barriers of the hosts; all of them would meet in a
      # collective, which must not come from a thread.
      multiprocessing_options=ocp.options.MultiprocessingOptions(
        active_processes=set(range(jax.process_count()))
      ),
    )
    try:
      self._manager = ocp.CheckpointManager(directory, options=options)
    except (FileNotFoundError, PermissionError) as error:
      raise ConfigError(
        f"live.checkpoints: {directory} cannot be used: {error}. Check the "
        "bucket and your rights to it."
      ) from error

  def save(
    self, state: Any, position: dict[str, Any], sums: Any = None
  ) -> None:
    """Writes a checkpoint; returns once it is complete.

    A disk that is full, or a bucket that is away, costs the checkpoint, not the
    learner. On an island of several processes all of them write, and `sums` is
    `checksums(state)`, which cannot be had in a thread there.
    """
    number = position["next_sample"]
    sums = checksums(state) if sums is None else sums
    state = jax.tree.map(
      lambda x: x if isinstance(x, jax.Array) else np.asarray(x), state
    )
    arrays = {k: (x.shape, str(x.dtype)) for k, x in named_leaves(state)}
    about = {
      "position": position,
      "arrays": arrays,
      "checksum": _checksum(sums, position),
    }
    try:
      self._manager.save(
        number,
        args=ocp.args.Composite(
          state=ocp.args.StandardSave(state), about=ocp.args.JsonSave(about)
        ),
      )
    except Exception as error:  # noqa: BLE001 - buckets raise what they like
      logger.warning(
        "checkpoint %d was not written, training goes on: %s",
        number,
        str(error).partition("\n")[0],
      )

  def restore(self, like: Any) -> Restored | None:
    """The newest complete checkpoint, sharded as `like`; None if none fits.

    One whose shapes differ was written by another program: it is left alone,
    and the learner starts with a fresh optimizer.
    """
    number = self._manager.latest_step()
    if number is None:
      return None
    try:
      if self._is_of_format4(number):
        return self._restore_format4(number, like)
      about = self._read(number, about=ocp.args.JsonRestore())
      # Before any array is read: a restore that fails half-way leaves reads
      # behind.
      ours, saved = dict(named_leaves(like)), about["arrays"]
      _check_shapes(ours, saved)
      specs = [_spec(leaf, *saved[path]) for path, leaf in ours.items()]
      specs = jax.tree.unflatten(jax.tree.structure(like), specs)
      state = self._read(number, state=ocp.args.StandardRestore(specs))
      # Orbax itself takes a flipped bit for a number.
      checksum = _checksum(checksums(state), about["position"])
      if checksum != about["checksum"]:
        raise ValueError("it is not what was saved: its files are damaged")
    # What Orbax meets in the middle of an array it raises as a bare Exception.
    except Exception as error:  # noqa: BLE001
      logger.warning(
        "checkpoint %d is not used, the inner optimizer starts fresh: %s",
        number,
        str(error).partition("\n")[0],
      )
      return None
    return Restored(plain_as(like, state), about["position"])

  def _is_of_format4(self, number: int) -> bool:
    folder = self._manager.directory / str(number)
    return (folder / _checkpoint4.POSITION).exists()

  def _restore_format4(self, number: int, like: Any) -> Restored:
    """A checkpoint of release 0.1.0; raises if it is damaged or another's."""
    specs = jax.tree.map(ocp.utils.to_shape_dtype_struct, like)
    state = self._read(number, state=ocp.args.StandardRestore(specs))
    item = self._read(number, position=ocp.args.JsonRestore())
    return Restored(state, _checkpoint4.verified_position(state, item))

  def _read(self, number: int, **item: Any) -> Any:
    """One item of a checkpoint, by its name."""
    args = ocp.args.Composite(**item)
    return self._manager.restore(number, args=args)[next(iter(item))]

  def close(self) -> None:
    """Releases Orbax's threads."""
    self._manager.close()


def _spec(leaf: Any, shape: Sequence[int], dtype: str) -> jax.ShapeDtypeStruct:
  """The shape, dtype and sharding with which to read a saved leaf."""
  if isinstance(leaf, jax.Array | jax.ShapeDtypeStruct):
    return ocp.utils.to_shape_dtype_struct(leaf)
  # A step may have made an array of another type of what is plain here.
  return jax.ShapeDtypeStruct(shape, jnp.dtype(dtype))


def _check_shapes(ours: dict[str, Any], theirs: dict[str, Any]) -> None:
  """`ValueError` with the names of tensors whose shapes differ."""
  here = {path: np.shape(leaf) for path, leaf in ours.items()}
  there = {path: tuple(shape) for path, (shape, _) in theirs.items()}
  odd = [
    f"{path} has shape {here.get(path, 'none')} here and "
    f"{there.get(path, 'none')} there"
    for path in here | there  # ours first
    if here.get(path) != there.get(path)
  ]
  if odd:
    raise ValueError(
      f"it is another program's, {len(odd)} tensors differ: "
      + "; ".join(odd[:_NAMED])
    )


def checksums(state: Any) -> list[Any]:
  """A 32-bit number of each leaf, computed where its numbers lie.

  So it is the same on any devices, and of any number of processes.
  """
  leaves = jax.tree.leaves(state)
  arrays = [leaf for leaf in leaves if isinstance(leaf, jax.Array)]
  plain = [np.asarray(x) for x in leaves if not isinstance(x, jax.Array)]
  return [_sums(arrays), *(zlib.crc32(x.tobytes()) for x in plain)]


def _checksum(sums: list[Any], position: dict[str, Any]) -> int:
  """One checksum over the leaves' sums and the position."""
  arrays, *plain = sums
  contents = np.asarray(arrays).tolist(), plain, sorted(position.items())
  return zlib.crc32(repr(contents).encode())


@jax.jit
def _sums(arrays: list[jax.Array]) -> jax.Array:
  return jnp.array([_sum(x) for x in arrays], jnp.uint32)


def _sum(array: jax.Array) -> jax.Array:
  """The sum of an array's bits as integers, each times an odd weight.

  A changed bit changes the sum, and so do numbers that have changed places.
  """
  if jnp.issubdtype(array.dtype, jax.dtypes.prng_key):
    array = jax.random.key_data(array)
  if jnp.iscomplexobj(array):
    array = jnp.stack([array.real, array.imag])
  if array.dtype != bool:
    bits = min(8 * array.dtype.itemsize, 32)
    array = jax.lax.bitcast_convert_type(array, f"uint{bits}")
  places, stride = jnp.uint32(1), 2
  for axis in reversed(range(array.ndim)):
    along = jax.lax.broadcasted_iota(jnp.uint32, array.shape, axis)
    places += along * jnp.uint32(stride % 2**32)
    stride *= array.shape[axis]
  return jnp.sum(array.astype(jnp.uint32) * places, dtype=jnp.uint32)

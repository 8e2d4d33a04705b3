"""Keeps the buffers that training changes, such as batch statistics.

They are no parameters, but the run's model is useless without them. A learner
stores them as `loop/buffers.<m>.<t>` at round t, and deletes its earlier
object. It does so after 16, 32, 64, … steps, at least once a minute, and when
it leaves. The object is a record, followed by the arrays' bytes.

Only buffers that have changed since the join are stored, the smallest first, up
to 4 MiB. The record names the others that have changed. Constant buffers stay
each script's own, and `frozen` compares them. If a learner's running statistics
are constant too, and the run has no object, it stores an empty one at round 0.
That tells later starts that their statistics are not stale.

A reader takes the newest object. A learner prefers its own if that is at most
one interval older.
"""

import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

import msgspec
import numpy as np

from ddiloco.engine.ports import Exchange, ExchangeError
from ddiloco.live._loop import frozen
from ddiloco.live.log import logger
from ddiloco.protocol import wire

_PREFIX, _KIND = "loop/buffers.", "buffers"
_KEY = re.compile(re.escape(_PREFIX) + r"([0-9]{1,3})\.([0-9]{1,18})")
_BYTES_MAX = 4 * 2**20
_FIRST_STEP, _EVERY_S = 16, 60.0
_READS_MAX = 4  # A learner may replace the object that a listing has shown.
_DTYPE = re.compile(r"<f[248]|<[iu][248]|\|[iub]1")


class Buffer(Protocol):
  """A tensor of a model that is saved with it, but is no parameter."""

  @property
  def shape(self) -> tuple[int, ...]:
    """Its shape."""

  @property
  def nbytes(self) -> int:
    """The size of what `read` returns."""

  def read(self) -> np.ndarray:
    """Returns a copy of its values, in a type that NumPy has."""

  def write(self, values: np.ndarray) -> None:
    """Overwrites its values."""


Buffers = Mapping[str, Buffer]  # by their paths


class _Record(msgspec.Struct, frozen=True):
  arrays: list[tuple[str, str, list[int]]]  # path, type and shape
  checksum: str
  left_out: list[str]


class Stored(NamedTuple):
  """The buffers of a run, and the paths of those that were too large."""

  arrays: dict[str, np.ndarray]
  left_out: list[str]

  def encode(self) -> bytes:
    """Returns the bytes of an object."""
    items = self.arrays.items()
    body = b"".join(x.tobytes() for _, x in items)
    specs = [(path, x.dtype.str, list(x.shape)) for path, x in items]
    record = _Record(specs, wire.checksum(body), self.left_out)
    return wire.frame(_KIND, record) + body

  def write_to(self, buffers: Buffers) -> list[str]:
    """Fills the buffers that have its paths and shapes; returns their paths."""
    paths = [
      path
      for path, x in self.arrays.items()
      if path in buffers and buffers[path].shape == x.shape
    ]
    for path in paths:
      buffers[path].write(self.arrays[path])
    return paths


def decode(data: bytes) -> Stored:
  """The reverse of `Stored.encode`; raises `ValueError`."""
  if isinstance(data, wire.Unauthentic):
    raise ValueError(data.why)
  head, body = wire.split(data)
  record: _Record = wire.unframe(_KIND, head, _Record)
  if not wire.matches(body, record.checksum):
    raise ValueError("its arrays do not have their checksum")
  arrays, start = {}, 0
  for path, dtype, shape in record.arrays:
    if not _DTYPE.fullmatch(dtype):
      raise ValueError(f"{path!r} has the unknown type {dtype!r}")
    values = np.frombuffer(body, dtype, int(np.prod(shape)), start)
    arrays[path], start = values.reshape(shape).copy(), start + values.nbytes
  return Stored(arrays, record.left_out)


def read(
  exchange: Exchange, learner: int | None = None, interval: int = 0
) -> Stored | None:
  """Returns the run's buffers, if it has any that are intact."""
  tried: set[str] = set()
  for _ in range(_READS_MAX):
    ranks = {
      key: (t + interval * (m == learner), m == learner, -m)
      for key, (m, t) in _list_objects(exchange).items()
      if key not in tried
    }
    if not ranks:
      break
    tried.add(key := max(ranks, key=ranks.__getitem__))
    try:
      if (item := exchange.get(key)) is not None:
        return decode(item.value)
    except ValueError as error:
      logger.warning("%s is damaged, and is ignored: %s", key, error)
  return None


def _list_objects(exchange: Exchange) -> dict[str, tuple[int, int]]:
  """Returns the learner and the round of each key."""
  matches = filter(None, map(_KEY.fullmatch, exchange.list(_PREFIX)))
  return {x[0]: (int(x[1]), int(x[2])) for x in matches}


class BufferKeeper:
  """Restores and stores one learner's buffers."""

  def __init__(
    self,
    learner: int,
    list_buffers: Callable[[], Buffers],
    hash_buffers: Callable[[], frozen.Checksums],
  ) -> None:
    """Notes the present values. The second function serves for large ones."""
    self._learner = learner
    self._list, self._hash = list_buffers, hash_buffers
    buffers = list_buffers()
    self._first = {
      path: wire.checksum(x.read().tobytes())
      for path, x in buffers.items()
      if x.nbytes <= _BYTES_MAX
    }
    large = buffers.keys() - self._first.keys()
    hashes = hash_buffers() if large else {}
    self._large = {path: hashes.get(path) for path in sorted(large)}
    self._has_buffers = bool(buffers)
    self._changed: set[str] = set()
    self._steps, self._stored_s = 0, time.monotonic()
    self._thread: threading.Thread | None = None

  def restore(
    self, exchange: Exchange, interval: int, *, is_under_way: bool
  ) -> Stored | None:
    """Takes the run's buffers, and warns of those that stay stale."""
    if not self._has_buffers:
      return None
    buffers, stored = self._list(), read(exchange, self._learner, interval)
    if stored is None:
      stale = [x for x in buffers if is_under_way and frozen.is_statistic(x)]
    else:
      self._changed.update(stored.write_to(buffers))
      trained = [*stored.arrays, *stored.left_out]
      stale = [x for x in trained if x in buffers and x not in self._changed]
    _warn_of_stale(self._learner, stale)
    return stored

  def count_step(self, exchange: Exchange, t: int) -> None:
    """Stores the buffers if that is due, without waiting for the store."""
    self._steps += 1
    if not self._has_buffers or self._steps < _FIRST_STEP:
      return
    is_old = time.monotonic() - self._stored_s > _EVERY_S
    is_busy = self._thread is not None and self._thread.is_alive()
    if is_busy or not (is_old or self._steps.bit_count() == 1):
      return
    self._stored_s = time.monotonic()
    if (stored := self._collect(is_last=False)) is not None:
      self._thread = threading.Thread(
        target=self._put, args=[exchange, t, stored], daemon=True
      )
      self._thread.start()

  def store(self, exchange: Exchange, t: int) -> None:
    """Stores the buffers of a learner that has trained, and waits for that."""
    self.finish()
    if not (self._has_buffers and self._steps):
      return
    if (stored := self._collect(is_last=True)) is not None:
      if error := self._put(exchange, t, stored):
        logger.warning("the model's buffers could not be stored: %s", error)

  def finish(self) -> None:
    """Waits for a write, within the store's deadline."""
    if self._thread is not None:
      self._thread.join()

  def _collect(self, *, is_last: bool) -> Stored | None:
    """Returns what training has changed; None if it is of no use to others."""
    buffers, stored, room = self._list(), Stored({}, []), _BYTES_MAX
    if is_last and buffers and self._large:
      hashes = self._hash()
      self._changed |= {k for k, x in self._large.items() if hashes.get(k) != x}
    for path in sorted(buffers, key=lambda x: (buffers[x].nbytes, x)):
      if (size := buffers[path].nbytes) <= _BYTES_MAX:
        values = buffers[path].read()
        if self._first.get(path) != wire.checksum(values.tobytes()):
          self._changed.add(path)
      if path in self._changed and size <= room:
        stored.arrays[path], room = values, room - size
      elif path in self._changed:
        stored.left_out.append(path)
    has_diverged = any(np.isnan(x).any() for x in stored.arrays.values())
    is_useful = any(stored) or any(map(frozen.is_statistic, buffers))
    return stored if is_useful and not has_diverged else None

  def _put(self, exchange: Exchange, t: int, stored: Stored) -> str:
    """Replaces this learner's object; returns the error, if there is one."""
    is_empty = not any(stored)
    key = f"{_PREFIX}{self._learner}.{0 if is_empty else t}"
    try:
      if is_empty and _list_objects(exchange):
        return ""
      exchange.put(key, stored.encode(), durable=True)
      for other in exchange.list(f"{_PREFIX}{self._learner}."):
        if other != key:
          exchange.delete(other)
    except ExchangeError as error:
      return str(error)
    return ""


def _warn_of_stale(learner: int, paths: Sequence[str]) -> None:
  if paths:
    logger.warning(
      "learner %d has the run's parameters, but not these buffers, which the "
      "run does not store: %s. Unless your own checkpoint has restored them, "
      "do not save or evaluate the model until it has trained again.",
      learner,
      frozen.format_paths(paths),
    )

"""Reads byte ranges of the files in a token folder, wherever that is.

A read is started by one call and awaited by another, so that all the ranges of
a batch travel in parallel. Nothing is copied to the disk.

Sequences are fetched as byte ranges, not as large pieces. Pieces would need a
sample order with locality, which mixtures, label partitions and stored runs do
not have, and every host of an island would fetch every piece. An index saves a
start the pass over the data.

Local token files are memory-mapped, because reading a sequence from a
TensorStore array takes far longer.
"""

import collections
import mmap
import os
import pathlib
import threading
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from ddiloco.config import ConfigError
from ddiloco.engine._connections import errors

CACHE_BYTES = 256 << 20  # of memory, for the ranges of one folder
_ENTRY_BYTES = 2048  # that a cached range takes besides its bytes, at most

Pending = Callable[[], bytes]  # waits for a read, and returns its bytes


class Files(Protocol):
  """The files of a token folder."""

  where: str  # the folder, for messages
  is_slow: bool  # Ranges should be asked for ahead of their use.

  def read(self, name: str, start: int, stop: int, piece_bytes: int) -> Pending:
    """Starts to read a range; it is cut short if the file is.

    If `piece_bytes` is not 0, the file is stored in pieces of that size.
    """


def damaged(where: str, name: str, what: str) -> ConfigError:
  """The error for a file that is not what was written."""
  return ConfigError(
    f"{shown(where, name)} is damaged: {what}. Remove "
    f"{shown(where, os.path.dirname(name))}: tokens in a run's cache are "
    "rebuilt automatically; others must be written again by ddiloco prepare."
  )


def shown(where: str, name: str) -> str:
  """The path or URL of a file, without the options of a URL."""
  folder = where.partition("?")[0] if "://" in where else where
  return f"{folder.rstrip('/')}/{name}".rstrip("/")


class Mapped:
  """A local folder. Its files are mapped at once, so they may be deleted."""

  def __init__(self, folder: pathlib.Path, sizes: Mapping[str, int]):
    """Raises `ConfigError` unless the files have these sizes."""
    self.where = str(folder)
    self.is_slow = sum(sizes.values()) > CACHE_BYTES
    self._maps: dict[str, mmap.mmap] = {}
    for name, expected in sizes.items():
      path = folder / name
      size = path.stat().st_size if path.is_file() else 0
      if size != expected:
        raise damaged(self.where, name, f"it has {size} bytes, not {expected}")
      if size:
        with open(path, "rb") as file:
          self._maps[name] = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)

  def read(self, name: str, start: int, stop: int, piece_bytes: int) -> Pending:
    """See `Files`."""
    if start == stop:
      return bytes
    mapped = self._maps[name]
    if self.is_slow:  # It may be on a network file system.
      page = start - start % mmap.PAGESIZE
      mapped.madvise(mmap.MADV_WILLNEED, page, stop - page)
    return lambda: mapped[start:stop]


class Remote:
  """A folder that TensorStore reads, with a cache of the last ranges used."""

  is_slow = True

  def __init__(self, where: str, store: Any):
    """Takes the folder's name, and the result of `open_store`."""
    self.where, self._store = where, store
    self._cache: collections.OrderedDict[tuple[str, int, int], Any]
    self._cache = collections.OrderedDict()
    self._lock = threading.Lock()
    self.cached_bytes = 0

  def read(self, name: str, start: int, stop: int, piece_bytes: int) -> Pending:
    """See `Files`. Awaiting raises `OSError` if the store stays away."""
    ranges = [(name, start, stop)] if start < stop else []
    if piece_bytes and ranges:
      firsts = range(start - start % piece_bytes, stop, piece_bytes)
      ranges = [
        (f"{name}.{x}", max(start - x, 0), min(stop - x, piece_bytes))
        for x in firsts
      ]
    futures = [(x, self._start(x)) for x in ranges]
    return lambda: b"".join(self._wait(*x) for x in futures)

  def _request(self, key: tuple[str, int, int]) -> Any:
    name, start, stop = key
    return self._store.read(name, byte_range=slice(start, stop))

  def _start(self, key: tuple[str, int, int]) -> Any:
    if _cost(key) > CACHE_BYTES // 8:  # It would push out the next batches.
      return self._request(key)
    with self._lock:
      if key not in self._cache:
        self._cache[key] = self._request(key)
        self.cached_bytes += _cost(key)
      self._cache.move_to_end(key)
      while self.cached_bytes > CACHE_BYTES:
        self.cached_bytes -= _cost(self._cache.popitem(last=False)[0])
      return self._cache[key]

  def _wait(self, key: tuple[str, int, int], future: Any) -> bytes:
    try:
      return bytes(future.result().value)
    except ValueError:  # It may have been asked for during an outage long ago.
      with self._lock:
        if self._cache.pop(key, None) is not None:
          self.cached_bytes -= _cost(key)
    try:
      return bytes(self._request(key).result().value)
    except ValueError as error:
      if str(error).startswith("OUT_OF_RANGE"):
        return b""
      where = shown(self.where, key[0])
      cause = errors.describe(error)
      raise OSError(f"{where} cannot be read: {cause}") from error


def _cost(key: tuple[str, int, int]) -> int:
  _, start, stop = key
  return stop - start + _ENTRY_BYTES

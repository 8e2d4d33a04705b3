"""The exchange of a live run: a TensorStore key-value store.

Everything actors tell each other is an object here. The drivers differ in how
they fail; this module makes them alike: every operation ends before its
deadline, transient failures are retried with back-off, the others are reported
at once, and a write that succeeded but was reported as failed is recognised.
"""

import contextlib
import os
import random
import re
import threading
import time
from collections.abc import Callable
from typing import Any

import tensorstore as ts

from ddiloco.engine.ports import ExchangeError, ExchangeRefused, Item
from ddiloco.live import store_errors, stores
from ddiloco.live.store_errors import Remedy
from ddiloco.live.stores import Locks, Place

_KEY_LENGTH_MAX = 512
# File names end at 255, less a lock file's suffix.
_SEGMENT = re.compile(r"(?!\.{1,2}$)[A-Za-z0-9._=-]{1,200}(?<!\.__lock)")

_BACKOFF_MIN_S = 0.05
_BACKOFF_MAX_S = 2.0
_JITTER = random.Random()  # the program may seed the common one

# The generation TensorStore gives to an absent key. The empty generation means
# "unspecified": as a condition it would overwrite anything, as a result it
# says that the condition did not hold.
_ABSENT = b"\x02"

# A writer killed half-way leaves its lock file, and the file driver writes the
# next value into it without truncating: a shorter value would get the tail of
# the old one. So every object begins with the length of its value.
_HEADER_BYTES = 8
_NONCE_BYTES = 8


class TensorStoreExchange:
  """The port `Exchange` over TensorStore. Thread-safe.

  Opening touches nothing; an unreachable store shows at the first operation.
  Stores named `memory://` with the same URL are one store within a process.
  """

  def __init__(
    self,
    url: str,
    *,
    deadline_s: float = 30.0,
    interrupt: threading.Event | None = None,
    file_locking: str = "os",
    file_sync: str = "durable",
  ):
    """Opens the store that a URL names (see `stores`); `ValueError`.

    Every operation ends within `deadline_s`. Once `interrupt` is set they are
    still tried, but not again. For the others see the config's group `live`.
    """
    self.url = url
    self._deadline_s = deadline_s
    self._interrupt = interrupt or threading.Event()
    self._address = stores.parse(url, file_locking, file_sync)
    directory = self._address.directory
    self._place = Place(directory) if directory else None
    self._locks = Locks(directory) if file_locking == "lockfile" else None
    self._stores = self._address.open()

  def put(self, key: str, value: bytes, *, durable: bool = False) -> None:
    """See `Exchange`."""
    self._on("put", key).write(value, durable=durable)

  def put_if_absent(
    self, key: str, value: bytes, *, durable: bool = False
  ) -> bool:
    """See `Exchange`, and `_Operation.swap`."""
    operation = self._on("put_if_absent", key)
    return operation.swap(value, _ABSENT, durable=durable) is not None

  def compare_and_swap(
    self, key: str, value: bytes, generation: bytes | None
  ) -> bytes | None:
    """See `Exchange`, and `_Operation.swap`.

    For keys that change rarely: where file times are coarse (Linux before
    6.13), writes within a few milliseconds may share a generation.
    """
    expected = _ABSENT if generation is None else generation
    return self._on("compare_and_swap", key).swap(value, expected)

  def get(self, key: str) -> Item | None:
    """See `Exchange`."""
    operation = self._on("get", key)
    if self._stores and self._place and self._place.lacks(key):
      return None  # most looks end here, without waking TensorStore's threads
    return operation.read()

  def list(self, prefix: str) -> list[str]:
    """See `Exchange`. Leaves out other programs' files, if they are no keys."""
    return self._on("list", prefix, "x").names()

  def delete(self, key: str) -> None:
    """See `Exchange`."""
    self._on("delete", key).run(lambda store: store.write(key, None))

  def delete_prefix(self, prefix: str) -> None:
    """See `Exchange`. Also removes what killed writers left there.

    And the directories, if the prefix ends in a slash.
    """
    if not prefix:
      raise ValueError("delete_prefix('') would delete the whole exchange")
    operation = self._on("delete_prefix", prefix, "x")
    if self._address.is_remote:
      # As the driver does, but only what we have seen to have the prefix: some
      # servers list everything.
      names = operation.names()
      operation.run(lambda store: _All([store.write(n, None) for n in names]))
      return
    operation.run(lambda store: store.delete_range(_range(prefix)))
    directory = self._address.directory
    if directory and prefix.endswith("/"):
      # The file driver removes the directories below this one only. One that a
      # new object is in stays; a writer that it vanishes under tries again.
      with contextlib.suppress(OSError):
        os.rmdir(os.path.join(directory, prefix))

  def close(self) -> None:
    """Refuses further operations; those under way end as they would."""
    self._stores = None

  def _on(self, name: str, key: str, rest: str = "") -> "_Operation":
    """An operation on a key, or on a prefix that `rest` completes to one."""
    if not _is_key(key + rest):
      raise ValueError(f"{key!r} is no key of an exchange")
    return _Operation(self, name, key)


class _Operation:
  """One operation on one key: its deadline, its tries, its error message."""

  def __init__(self, exchange: TensorStoreExchange, name: str, key: str):
    self._exchange, self._name, self._key = exchange, name, key
    self._start_s = time.monotonic()
    self._deadline_s = self._start_s + exchange._deadline_s
    self._tries, self._renewed = 0, False
    self._cause = ""  # why the try before has failed

  def write(
    self,
    value: bytes,
    *,
    if_equal: bytes | None = None,
    durable: bool = False,
  ) -> bytes:
    """Returns the new generation; empty if the condition did not hold."""
    assert if_equal != b"", "the empty generation would overwrite anything"
    framed = len(value).to_bytes(_HEADER_BYTES, "little") + value
    if self._exchange._address.is_remote:
      # To S3 a generation is a digest: a value that comes back would be taken
      # for one that never went away.
      framed += os.urandom(_NONCE_BYTES)
    stamp = self.run(
      lambda store: store.write(self._key, framed, if_equal=if_equal), durable
    )
    if self._exchange._place:
      self._exchange._place.hold()  # the first write has made it
    return stamp.generation

  def swap(
    self, value: bytes, expected: bytes, *, durable: bool = False
  ) -> bytes | None:
    """Replaces the object of a generation; the new one, or None if it lost.

    An object with the same bytes counts as the caller's, since a write may
    succeed and yet be reported as failed: values must carry a nonce. After one
    try, too: on a connection that breaks, libcurl sends a request again by
    itself, and the second one finds what the first has written.
    """
    if written := self.write(value, if_equal=expected, durable=durable):
      return written
    item = self.read()
    if item is None:
      # Of a bucket that is gone, S3 says so to a listing only.
      self.names()
    return item.generation if item and item.value == value else None

  def read(self) -> Item | None:
    """Returns the object, or None if there is none."""
    result = self.run(lambda store: store.read(self._key))
    if result.state != "value":
      return None
    framed = result.value
    end = _HEADER_BYTES + int.from_bytes(framed[:_HEADER_BYTES], "little")
    return Item(framed[_HEADER_BYTES:end], result.stamp.generation)

  def names(self) -> list[str]:
    """Returns the keys that start with the operation's, sorted."""
    listed = self.run(lambda store: store.list(_range(self._key)))
    names = (key.decode(errors="replace") for key in listed)
    return sorted(
      name for name in names if name.startswith(self._key) and _is_key(name)
    )

  def run(
    self, start: Callable[[ts.KvStore], Any], durable: bool = False
  ) -> Any:
    """Returns the started future's result, retrying until the deadline."""
    while True:
      stores, place = self._exchange._stores, self._exchange._place
      if stores is None:
        raise self._error("the exchange is closed")
      self._tries += 1
      if place and (fault := place.fault()):
        raise self._error(fault, ExchangeRefused)
      left_s = max(0.0, self._deadline_s - time.monotonic())
      try:
        # Giving up drops the future, which cancels what has not begun.
        return start(stores[durable]).result(timeout=left_s)
      except TimeoutError as error:
        before = f"; before that: {self._cause}" if self._cause else ""
        raise self._error(f"no reply{before}") from error
      except store_errors.STORE_ERRORS as error:
        self._heal(str(error))

  def _heal(self, message: str) -> None:
    """Does what may help, and waits; raises if there must be no other try."""
    exchange, remedy = self._exchange, store_errors.remedy(message)
    if remedy is Remedy.RENEW_ONCE:
      again = exchange._address.is_remote and not self._renewed
      remedy, self._renewed = Remedy.RENEW if again else Remedy.NONE, True
    self._cause = cause = store_errors.readable(message)
    if remedy is Remedy.NONE:
      raise self._error(f"{cause} (retrying cannot help)", ExchangeRefused)
    if remedy is Remedy.RENEW and exchange._stores is not None:
      exchange._stores = exchange._address.open()
    if exchange._locks and store_errors.is_held_lock(message):
      exchange._locks.break_if_stale(self._key)
    ceiling_s = min(_BACKOFF_MAX_S, _BACKOFF_MIN_S * 2.0 ** min(self._tries, 9))
    # Jitter, or the actors that failed together would return together.
    delay_s = ceiling_s * _JITTER.uniform(0.5, 1.0)
    if time.monotonic() + delay_s >= self._deadline_s:
      raise self._error(cause)
    if exchange._interrupt.wait(delay_s):
      raise self._error(f"{cause} (interrupted)")

  def _error(
    self, cause: str, kind: type[ExchangeError] = ExchangeError
  ) -> ExchangeError:
    elapsed_s = time.monotonic() - self._start_s
    return kind(
      f"{self._name} of {self._key!r} in {self._exchange.url} failed after"
      f" {self._tries} tries in {elapsed_s:.1f} s: {cause}"
    )


class _All:
  """Several futures as one."""

  def __init__(self, futures: list[ts.Future]):
    self._futures = futures

  def result(self, timeout: float) -> None:
    """Waits for all of them; raises what one of them raises."""
    end_s = time.monotonic() + timeout
    for future in self._futures:
      future.result(timeout=max(0.0, end_s - time.monotonic()))


def _is_key(name: str) -> bool:
  """Whether every kind of store can have an object of that name."""
  segments = name.split("/")
  return len(name) <= _KEY_LENGTH_MAX and all(map(_SEGMENT.fullmatch, segments))


def _range(prefix: str) -> ts.KvStore.KeyRange:
  if not prefix:
    return ts.KvStore.KeyRange()
  return ts.KvStore.KeyRange(prefix, prefix[:-1] + chr(ord(prefix[-1]) + 1))

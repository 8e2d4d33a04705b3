"""Single requests to a TensorStore key-value store, with retries.

Records and bulk data use separate handles, so they never share a queue.

TensorStore has one connection pool for the whole process, and with HTTP/2 a
record could share a connection with parts. The exchange therefore sets
`TENSORSTORE_HTTP2_MAX_CONCURRENT_STREAMS=1`, which gives each request in flight
its own connection. This has no effect if the variable is already set, or if the
process has already used TensorStore over HTTP.
"""

import atexit
import contextlib
import functools
import os
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import tensorstore as ts

from ddiloco.protocol import keys
from ddiloco.store import bulk as bulk_lib
from ddiloco.store import errors as store_errors
from ddiloco.store import interface, parts, stores
from ddiloco.store.errors import Remedy
from ddiloco.store.interface import ExchangeError, ExchangeRefused, Item
from ddiloco.store.scheduler import Pauses, Transfer
from ddiloco.store.stores import Locks, Place

_BACKOFF_MIN_S = 0.05
_BACKOFF_MAX_S = 2.0
_JITTER = random.Random()  # the program may seed the common one

_NONCE_BYTES = 8
_DELETES_AT_ONCE = 32
_LOOK_S = 0.25  # the longest uninterrupted wait for a reply
# Listings under these prefixes are frequent, and often empty.
_POLLED = (keys.ANSWERS, keys.TRANSFERS, parts.ROOT)
_UNLISTED = (
  f"UNAUTHENTICATED: a listing omits {keys.commit(0)}, which can be read. The "
  "account needs the permission storage.objects.list"
)
_UNAUTHORIZED = (
  "The store kept rejecting the credentials, and a running process does not "
  "look for new Google credentials. Check them, then restart this process"
)


_Handles = tuple[tuple[ts.KvStore, ts.KvStore], ...]


class _Future[T](Protocol):
  def result(self, *, timeout: float) -> T:
    """Waits for the result; raises `TimeoutError` if it is not ready."""


class _ExitGate:
  """Keeps daemon threads out of TensorStore once Python begins to shut down.

  Python ends such a thread when it next takes the global lock. Inside of a C++
  function, that aborts the process, which thus loses its exit code.
  """

  def __init__(self) -> None:
    self._changed = threading.Condition()
    self._inside: set[threading.Thread] = set()
    self._is_closed = False

  @contextlib.contextmanager
  def enter(self) -> Iterator[None]:
    """Makes the exit wait for the block, which calls `stay_if_closed` often."""
    thread = threading.current_thread()
    if thread.daemon:
      self._inside.add(thread)
    try:
      self.stay_if_closed()
      yield
    finally:
      self.stay_if_closed()
      with self._changed:
        self._inside.discard(thread)
        self._changed.notify_all()

  def stay_if_closed(self) -> None:
    """Never returns in a daemon thread of a process that exits."""
    if self._is_closed and (thread := threading.current_thread()).daemon:
      with self._changed:
        self._inside.discard(thread)
        self._changed.notify_all()
      threading.Event().wait()

  def close(self) -> None:
    """Waits until every daemon thread has left TensorStore."""
    with self._changed:
      self._is_closed = True
      self._changed.wait_for(lambda: not self._inside, 2 * _BACKOFF_MAX_S)


_exit_gate = _ExitGate()
atexit.register(_exit_gate.close)


class RawObjects:
  """The stored objects as they are, one request each: see `bulk.Objects`."""

  def __init__(
    self,
    url: str,
    deadline_s: float,
    interrupt: threading.Event,
    file_locking: str,
    file_sync: str,
  ):
    self.url, self.deadline_s, self.interrupt = url, deadline_s, interrupt
    self.address = stores.parse(url, file_locking, file_sync)
    directory = self.address.directory
    self.place = Place(directory) if directory else None
    lockfile = file_locking == "lockfile"
    self.locks = Locks(directory) if directory and lockfile else None
    self.handles: _Handles | None = self.open()  # None once it is closed
    self._listed_s = float("-inf")  # when a listing was last known to work

  def open(self) -> _Handles:
    """Opens handles, which are indexed by [bulk][durable]."""
    return self.address.open(), self.address.open(bulk=True)

  def lacks(self, name: str) -> bool:
    """Whether this is a directory that certainly has no such entry."""
    return bool(self.handles and self.place and self.place.lacks(name))

  def local_size(self, name: str) -> int | None:
    """See `Objects`."""
    if self.address.directory is None:
      return None
    try:
      return max(os.stat(f"{self.address.directory}/{name}").st_size, 1)
    except FileNotFoundError:
      return 0
    except OSError:
      return None

  def frame(self, value: bytes) -> bytes:
    """See `Objects`."""
    # To S3 a generation is a digest: a value that comes back would be taken
    # for one that never went away.
    nonce = os.urandom(_NONCE_BYTES) if self.address.is_remote else b""
    return parts.frame(value, nonce)

  def write(
    self,
    name: str,
    data: Callable[[], bytes],
    *,
    if_equal: bytes | None = None,
    durable: bool = False,
    transfer: Transfer | None = None,
    deadlines: float = 1.0,
  ) -> bytes:
    """See `Objects`. TensorStore copies the data, so ours is not kept."""
    conditional = if_equal is not None
    stamp = _Operation(
      self, "put", name, transfer, conditional=conditional, deadlines=deadlines
    ).run(lambda store: store.write(name, data(), if_equal=if_equal), durable)
    if self.place:
      self.place.hold()  # the first write has made it
    return stamp.generation

  def read(
    self,
    name: str,
    span: slice | None = None,
    transfer: Transfer | None = None,
    *,
    deadlines: float = 1.0,
  ) -> Item | None:
    """See `Objects`."""
    operation = _Operation(
      self, "get", name, transfer, ranged=span is not None, deadlines=deadlines
    )
    result = operation.run(lambda store: store.read(name, byte_range=span))
    if result.state != "value":
      return None
    return Item(result.value, result.stamp.generation)

  def delete(self, name: str) -> None:
    """Deletes one object."""
    _Operation(self, "delete", name).run(lambda store: store.write(name, None))

  def delete_parts(
    self, prefix: str, listed: Sequence[str] | None, deadlines: float = 1.0
  ) -> None:
    """See `Objects`."""
    if self.lacks(parts.ROOT):
      return
    if listed is None and self.address.is_remote:
      listed = self.names(prefix, deadlines)
    self.delete_all(prefix, listed or ())

  def delete_all(self, prefix: str, listed: Sequence[str]) -> None:
    """Deletes a prefix: on a server, the objects that were `listed` there."""
    if self.address.is_remote:
      # As the driver does, but only what we have seen to have the prefix: some
      # servers list everything. Each batch has a deadline of its own.
      for start in range(0, len(listed), _DELETES_AT_ONCE):
        batch = listed[start : start + _DELETES_AT_ONCE]
        _Operation(self, "delete_prefix", prefix, bulk=True).run(
          functools.partial(_Deletions, batch)
        )
      return
    if not (self.handles and self.place and self.place.delete_files(prefix)):
      operation = _Operation(self, "delete_prefix", prefix, bulk=True)
      operation.run(lambda store: store.delete_range(_range(prefix)))
    directory = self.address.directory
    if directory and prefix.endswith("/"):
      # The file driver removes the directories below this one only. One that a
      # new object is in stays; a writer that it vanishes under tries again.
      with contextlib.suppress(OSError):
        os.rmdir(os.path.join(directory, prefix))

  def names(self, prefix: str, deadlines: float = 1.0) -> list[str]:
    """See `Objects`. The listing may take several deadlines."""
    if self.handles and self.place:
      if (files := self.place.list_files(prefix)) is not None:
        return files
    bulk = prefix.startswith(parts.ROOT)
    operation = _Operation(self, "list", prefix, bulk=bulk, deadlines=deadlines)
    listed = operation.listing(prefix)
    if not listed and self._doubts_empty_listing(prefix):
      self._prove_listing(operation)
      listed = operation.listing(prefix)
    if listed:
      self._listed_s = time.monotonic()
    names = (key.decode(errors="replace") for key in listed)
    return sorted(name for name in names if name.startswith(prefix))

  def _doubts_empty_listing(self, prefix: str) -> bool:
    """TensorStore's GCS driver reports a 401, 403 or 404 as an empty list."""
    if not self.url.startswith("gs:"):
      return False
    recent = time.monotonic() - self._listed_s < self.deadline_s
    return not (recent and prefix.startswith(_POLLED))

  def _prove_listing(self, operation: _Operation) -> None:
    """Returns once a listing shows commit 0, or if there is no run."""
    known = keys.commit(0)
    while not operation.listing(known):
      if self.read(known) is None:  # Unlike a listing, a read reports a 401.
        break
      operation.heal(_UNLISTED)
    self._listed_s = time.monotonic()


class _Operation:
  """One operation on one key: its deadline, its tries, its error message."""

  def __init__(
    self,
    store: RawObjects,
    name: str,
    key: str,
    transfer: Transfer | None = None,
    *,
    bulk: bool = False,
    ranged: bool = False,
    conditional: bool = False,
    deadlines: float = 1.0,
  ):
    self._store, self._name, self._key = store, name, key
    self._transfer, self._ranged = transfer, ranged
    self._conditional = conditional
    self._bulk = bulk or transfer is not None
    self._start_s = time.monotonic()
    self._deadline_s = self._start_s + deadlines * store.deadline_s
    self._pauses = Pauses(since_s=self._start_s)
    self._tries, self._renewed = 0, False
    self._cause = ""  # why the try before has failed
    self._rejected_s: list[float] = []  # the times of the latest 401s in a row

  def listing(self, prefix: str) -> list[bytes]:
    """Returns what the store lists for a prefix."""
    return self.run(lambda store: store.list(_range(prefix)))

  @_exit_gate.enter()
  def run[T](
    self, start: Callable[[ts.KvStore], _Future[T]], durable: bool = False
  ) -> T:
    """Returns the started future's result, retrying until the deadline."""
    while True:
      handles, place = self._store.handles, self._store.place
      if handles is None:
        raise self._error("the exchange is closed")
      self._tries += 1
      if place and (fault := place.fault()):
        raise self._error(fault, ExchangeRefused)
      try:
        return self._result(start(handles[self._bulk][durable]))
      except TimeoutError as error:
        before = f"; before that: {self._cause}" if self._cause else ""
        raise self._expired(f"no reply{before}") from error
      except store_errors.STORE_ERRORS as error:
        if self._ranged and store_errors.is_bad_range(str(error)):
          raise bulk_lib.NoSuchRange from error
        self.heal(str(error))

  def _result[T](self, future: _Future[T]) -> T:
    while True:
      _exit_gate.stay_if_closed()
      interface.note_store_wait()
      wait_s = _LOOK_S
      if self._transfer is None:
        wait_s = min(wait_s, max(0.0, self._deadline_s - time.monotonic()))
      try:
        try:
          return future.result(timeout=wait_s)
        finally:
          self._deadline_s += self._pauses.after_waiting(wait_s)
      except TimeoutError:
        if self._gives_up():
          del future  # The traceback would free it outside of the gate.
          raise

  def _gives_up(self) -> bool:
    """Giving up drops the future, which cancels what has not begun."""
    if self._transfer is None:
      return time.monotonic() >= self._deadline_s
    # A part occupies the link until its request ends, which libcurl ensures.
    closed = self._store.handles is None
    exiting = not threading.main_thread().is_alive()
    return (closed or exiting) and not self._transfer.wanted

  def heal(self, message: str) -> None:
    """Does what may help, and waits; raises if there must be no other try."""
    store, remedy = self._store, store_errors.remedy(message)
    if remedy is Remedy.RENEW_ONCE:
      again = store.address.is_remote and not self._renewed
      remedy, self._renewed = Remedy.RENEW if again else Remedy.NONE, True
    cause = store_errors.readable(message)
    if remedy is Remedy.NONE:
      cause += " (retrying cannot help)"
    why = store_errors.explain_refusal(
      message, store.url, is_conditional=self._conditional
    )
    self._cause = cause = f"{cause}. {why}" if why else cause
    if remedy is Remedy.NONE:
      raise self._error(cause, ExchangeRefused)
    now_s = time.monotonic()
    if store_errors.is_unauthorized(message):
      self._rejected_s.append(now_s)
    else:
      self._rejected_s.clear()
    if remedy is Remedy.RENEW and store.handles is not None:
      store.handles = store.open()
    if store.locks and store_errors.is_held_lock(message):
      store.locks.break_if_stale(self._key)
    if self._transfer is not None:
      self._transfer.cause = cause
      if self._tries == 1 and now_s > self._start_s + store.deadline_s / 2:
        self._deadline_s = now_s + store.deadline_s  # It was slow, not failing.
    ceiling_s = min(_BACKOFF_MAX_S, _BACKOFF_MIN_S * 2.0 ** min(self._tries, 9))
    # Jitter, or the actors that failed together would return together.
    delay_s = ceiling_s * _JITTER.uniform(0.5, 1.0)
    if time.monotonic() + delay_s >= self._deadline_s:
      raise self._expired(cause)
    if store.interrupt.wait(delay_s):
      raise self._error(f"{cause} (interrupted)")
    self._deadline_s += self._pauses.after_waiting(delay_s)
    if self._transfer is not None and not self._transfer.wanted:
      raise self._error(cause)

  def _expired(self, cause: str) -> ExchangeError:
    """The error at the deadline. Persistent 401s are no outage to wait out."""
    rejected_s = self._rejected_s
    if len(rejected_s) > 1:
      if rejected_s[-1] - rejected_s[0] >= self._store.deadline_s / 4:
        return self._error(f"{cause}. {_UNAUTHORIZED}", ExchangeRefused)
    return self._error(cause)

  def _error(
    self, cause: str, kind: type[ExchangeError] = ExchangeError
  ) -> ExchangeError:
    elapsed_s = time.monotonic() - self._start_s
    return kind(
      f"{self._name} of {self._key!r} in {self._store.url} failed after"
      f" {self._tries} tries in {elapsed_s:.1f} s: {cause}"
    )


class _Deletions:
  """Several deletions, as one future."""

  def __init__(self, names: Sequence[str], store: ts.KvStore):
    self._futures = [store.write(name, None) for name in names]

  def result(self, *, timeout: float) -> None:
    """Waits for all of them; raises what one of them raises."""
    end_s = time.monotonic() + timeout
    for future in self._futures:
      future.result(timeout=max(0.0, end_s - time.monotonic()))


def _range(prefix: str) -> ts.KvStore.KeyRange:
  if not prefix:
    return ts.KvStore.KeyRange("", parts.ROOT[0])  # all keys, and no parts
  return ts.KvStore.KeyRange(prefix, prefix[:-1] + chr(ord(prefix[-1]) + 1))

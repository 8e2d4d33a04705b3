"""Which store a URL names, and how TensorStore opens it.

  a directory, or file:///directory
  gs://bucket/prefix
  s3://bucket/prefix[?endpoint=https://host:port][&region=NAME]
  memory://name

Without an endpoint, the server is the one that is configured for AWS's own
tools, or else Amazon's. With `s3:///prefix`, the endpoint's host name holds the
bucket. Credentials are in no URL, as those stand in process lists and logs:
TensorStore finds them as Google's and Amazon's own tools do.
"""

import contextlib
import dataclasses
import os
import re
import time
import urllib.parse
import uuid
import weakref
from typing import Any

import tensorstore as ts

from ddiloco.protocol import keys
from ddiloco.store import aws, errors, interface, opening

LOCK_TIMEOUT_S = 2.0  # then a lock of `lockfile` is looked at ...
LOCK_STALE_S = 10.0  # ... and broken, if nothing has changed for so long
LOCK_SUFFIX = ".__lock"  # of an object's file while it is being written

# The exchange alone retries: a driver that repeats a conditional write whose
# reply was lost would report our own success as somebody else's.
_NO_RETRIES = {"max_retries": 0}
_SETTINGS = {
  "gcs_request_retries": _NO_RETRIES,
  "s3_request_retries": _NO_RETRIES,
}
_CONTEXT = ts.Context(_SETTINGS)
_RECORD_REQUESTS = 64 + interface.READS_MAX
_BULK_REQUESTS = 256  # above the limit of `scheduler`, which alone decides


@dataclasses.dataclass(frozen=True)
class Address:
  """A store, and how TensorStore is to open it."""

  url: str
  directory: str | None  # absolute; None: not of this file system
  fast: dict[str, Any] | str
  durable: dict[str, Any] | str  # every write is on disk when it returns

  @property
  def is_remote(self) -> bool:
    """Whether it is a server, which asks for credentials."""
    return not self.url.startswith("memory:") and self.directory is None

  def open(self, *, bulk: bool = False) -> tuple[ts.KvStore, ts.KvStore]:
    """The store, and the same one with durable writes. Touches nothing.

    The pair has request queues of its own, sized for records or for `bulk`.
    """
    # One of its own, or TensorStore would hand out the driver that is open,
    # with the credentials it has.
    parent = ts.Context(_SETTINGS) if self.is_remote else _CONTEXT
    limit = _BULK_REQUESTS if bulk else _RECORD_REQUESTS
    try:
      fast, durable = opening.open_specs(
        self.fast, self.durable, requests=limit, parent=parent
      )
    except ValueError as error:
      reason = errors.describe(error)
      raise ValueError(
        f"{self.url!r} names no exchange ({reason}); use {aws.FORMS}"
      ) from error
    return fast, durable


def parse(url: str, locking: str, sync: str) -> Address:
  """The store that a URL names; `ValueError` with the remedy if none.

  For files see `live.file_locking` and `live.file_sync` of the config.
  """
  directory = _directory(url)
  if directory is not None:
    lock = {"mode": locking}
    if locking == "lockfile":
      lock["acquire_timeout"] = f"{LOCK_TIMEOUT_S}s"
    fast, durable = (
      {
        **opening.make_spec(directory),
        "file_io_sync": forced,
        "file_io_locking": lock,
      }
      for forced in (sync == "all", sync != "none")
    )
    return Address(url, directory, fast, durable)
  spec = opening.make_spec(url)
  return Address(url, None, spec, spec)


def _directory(url: str) -> str | None:
  """The absolute directory that the URL names, if it names one."""
  scheme, separator, path = url.partition("://")
  if separator and scheme in ("gs", "s3", "memory"):
    return None
  if separator and scheme == "file":
    if not path.startswith("/") or "?" in path or "#" in path:
      raise ValueError(
        f"{url!r} names no local directory; write file:///directory"
      )
    path = urllib.parse.unquote(path)
  elif separator or not url or re.match(r"(file|gs|s3|memory):", url):
    raise ValueError(f"{url!r} names no exchange; use {aws.FORMS}")
  else:
    path = url
  return os.path.abspath(path)


class Place:
  """A store's directory, held open so that its end is noticed.

  A directory that was removed, or whose file system is gone, would be made
  anew by the next write, somewhere else.
  """

  def __init__(self, directory: str):
    self._directory = directory
    self._file: int | None = None  # None: it has not been there yet

  def fault(self) -> str:
    """Why the directory is unusable; empty if it is there, or never was."""
    try:
      if not self.hold():
        return ""
      now = os.stat(self._directory)
      same = os.path.samestat(now, os.fstat(self._file))
    except NotADirectoryError:
      return f"{self._directory} is not a directory"
    except FileNotFoundError:
      return f"{self._directory} is gone: was it deleted, or unmounted?"
    except OSError:
      return ""  # the store is away, as its operations will find
    return "" if same else f"{self._directory} is not the directory it was"

  def lacks(self, key: str) -> bool:
    """Whether the directory is sound, and certainly has no such object."""
    try:
      os.stat(f"{self._directory}/{key}")
    except OSError as error:
      return isinstance(error, FileNotFoundError) and not self.fault()
    return False

  def list_files(self, prefix: str) -> list[str] | None:
    """The keys with a prefix, if it selects only files of one sound folder.

    The syncer lists several times a round, and TensorStore takes five times as
    long. With None, that must look into subfolders, or explain an error.
    """
    if (names := self._select_files(prefix)) is None:
      return None
    return sorted(name for name in names if not name.endswith(LOCK_SUFFIX))

  def delete_files(self, prefix: str) -> bool:
    """Deletes such keys and their lock files; False if TensorStore has to.

    TensorStore opens every entry of the folder to delete a few of them.
    """
    if (names := self._select_files(prefix)) is None:
      return False
    try:
      for name in names:
        os.unlink(f"{self._directory}/{name}")
    except OSError:
      return False
    return True

  def _select_files(self, prefix: str) -> list[str] | None:
    if not prefix.startswith((keys.ANSWERS, keys.STATES)):
      return None  # The other folders are small, or seldom searched.
    folder, slash, start = prefix.rpartition("/")
    try:
      with os.scandir(f"{self._directory}/{folder}") as entries:
        found = [x for x in entries if x.name.startswith(start)]
      if self.fault() or not all(map(os.DirEntry.is_file, found)):
        return None
    except OSError:
      return None
    return [folder + slash + x.name for x in found]

  def hold(self) -> bool:
    """Holds the directory open once it exists; whether it is held."""
    if self._file is None:
      try:
        file = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
      except FileNotFoundError, PermissionError:
        return False  # the driver says more about it
      # An open file keeps the number of the directory from being reused. Two
      # threads may open one each: that is the same directory.
      weakref.finalize(self, os.close, file)
      self._file = file
    return True


class Locks:
  """Breaks locks of `lockfile` whose owners have died in mid-write.

  An owner that was only asleep finds its lock gone, and tries again.
  """

  def __init__(self, directory: str):
    self._directory = directory
    self._seen: dict[str, tuple[tuple[int, ...], float]] = {}

  def break_if_stale(self, key: str) -> None:
    """Removes a lock that has not changed for long, by our own clock."""
    path = os.path.join(self._directory, key) + LOCK_SUFFIX
    try:
      stat = os.stat(path)
    except OSError:
      self._seen.pop(path, None)
      return
    state = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
    last_state, since_s = self._seen.get(path, (None, 0.0))
    if state != last_state:
      self._seen[path] = (state, time.monotonic())
    elif time.monotonic() - since_s >= LOCK_STALE_S:
      del self._seen[path]
      # Set aside first: of several that break it, one succeeds.
      aside = f"{path}.{uuid.uuid4().hex}{LOCK_SUFFIX}"
      with contextlib.suppress(OSError):
        os.rename(path, aside)
        os.unlink(aside)

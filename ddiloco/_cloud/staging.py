"""The folder next to the exchange that holds a launch's code, state and logs.

Objects are plain, so that start-up scripts and users can read them with
`gcloud storage`. Nothing here is trusted: the code is checked against a digest
in the machines' metadata, and records against their types.
"""

from typing import TypeVar

import msgspec
import tensorstore

from ddiloco._cloud import placement
from ddiloco.engine._connections import errors, opening
from ddiloco.engine.ports import ExchangeError

CODE, DEPLOYMENT = "code.tar.gz", "deployment.json"
RESULTS = "results"
_DEADLINE_S = 60.0
_LEAST_BYTES_PER_S = 1e5
_T = TypeVar("_T")


def url_of(exchange: str) -> str:
  """The staging folder of a run."""
  return placement.beside(exchange, "launch")


def code_key(launch: str) -> str:
  """The key of a launch's code. Up to release 0.6.0, it was `CODE`."""
  return f"{launch}/{CODE}"


def record_key(launch: str) -> str:
  """The key of the keeper's record."""
  return f"{launch}/keeper.json"


def ending_key(launch: str, role: str, attempt: int) -> str:
  """The key of a role's `Ending` on one machine."""
  return f"{launch}/endings/{role}.{attempt}.json"


def progress_key(launch: str, role: str, attempt: int) -> str:
  """The key of a value that changes when a new process makes progress."""
  return f"{launch}/progress/{role}.{attempt}"


def logs_key(launch: str) -> str:
  """The prefix of a launch's logs, which are named SERVICE.ATTEMPT.HOST.log."""
  return f"{launch}/logs/"


class Staging:
  """Reads and writes the staging folder; failures raise `ExchangeError`."""

  def __init__(self, exchange: str):
    self.url = url_of(exchange)
    bucket = f"gs://{placement.bucket_of(exchange)}/"
    self._prefix = f"{self.url.removeprefix(bucket)}/"
    self._store = opening.open_store(bucket)

  def get(self, key: str) -> bytes | None:
    """An object's bytes; None if there is no such object."""
    item = self._wait(self._store.read(self._prefix + key))
    return item.value if item.state == "value" else None

  def put(self, key: str, value: bytes) -> None:
    """Writes an object."""
    self._wait(self._store.write(self._prefix + key, value), len(value))

  def delete(self, key: str) -> None:
    """Deletes an object, if it exists."""
    self._wait(self._store.write(self._prefix + key, None))

  def names(self, prefix: str) -> list[str]:
    """The rest of each key that begins with a prefix."""
    start = self._prefix + prefix
    keys = tensorstore.KvStore.KeyRange(start, f"{start}\x7f")
    found = (key.decode() for key in self._wait(self._store.list(keys)))
    return sorted(x.removeprefix(start) for x in found if x.startswith(start))

  def read(self, key: str, kind: type[_T]) -> _T | None:
    """A record; None if there is none."""
    value = self.get(key)
    try:
      return None if value is None else msgspec.json.decode(value, type=kind)
    except msgspec.DecodeError as error:
      raise ExchangeError(
        f"{self.url}/{key} is damaged ({error}). Delete that object."
      ) from error

  def write(self, key: str, record: msgspec.Struct) -> None:
    """Writes a record."""
    self.put(key, msgspec.json.encode(record))

  def _wait(self, future: "tensorstore.Future[_T]", size: int = 0) -> _T:
    try:
      return future.result(timeout=_DEADLINE_S + size / _LEAST_BYTES_PER_S)
    except (ValueError, OSError) as error:
      future.cancel()
      reason = errors.describe(error)
      raise ExchangeError(
        f"{self.url} cannot be used: {reason}. Check your permissions on the "
        "bucket. On your own machine, run `gcloud auth application-default "
        "login`."
      ) from error

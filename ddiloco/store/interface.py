"""The interface of an exchange: its operations, its items and its errors.

The module also counts this process's waits for the store, which a watchdog
reads as a sign of life.
"""

import dataclasses
import threading
from typing import NamedTuple, Protocol

# The reads that one process has under way. A live exchange has request slots
# for these in addition to its others, so no write waits for them.
READS_MAX = 128


class ExchangeError(Exception):
  """The store could not be reached, or refused, until the deadline."""


class ExchangeRefused(ExchangeError):
  """The store refused, and asking it again cannot help."""


class DamagedRun(Exception):
  """The exchange holds something that cannot belong to this run."""


class DamagedCommit(DamagedRun):
  """A commit, or what it names, is not what was written, and stays so."""

  def __init__(self, t: int, message: str):
    """Takes the commit's round."""
    super().__init__(message)
    self.round, self.problem = t, message

  def __str__(self) -> str:
    return self.explain("--workdir=WORKDIR --into=NEW_WORKDIR")

  def explain(self, options: str) -> str:
    """Returns the problem, and the way back with these flags for `restore`.

    It is one line, because a launcher shows only a log's last lines.
    """
    if not self.round:
      return (
        f"{self.problem}. The run cannot continue without it: bring it back "
        "from a copy, or start a new run in another workdir."
      )
    return (
      f"{self.problem}. Starting again does not help. A new run can continue "
      f"from all that is intact: ddiloco restore --newest {options}"
    )


class Item(NamedTuple):
  """A stored object. `generation` changes with every write of the key."""

  value: bytes
  generation: bytes


class Exchange(Protocol):
  """A key-value store shared by all actors of a run. Thread-safe.

  Every method raises `ExchangeError` once it has made no progress for its
  deadline.
  """

  def put(self, key: str, value: bytes, *, durable: bool = False) -> None:
    """Writes an object; `durable` survives a crash of the machine."""

  def put_if_absent(
    self, key: str, value: bytes, *, durable: bool = False
  ) -> bool:
    """Creates an object. True if the stored object is the caller's."""

  def compare_and_swap(
    self, key: str, value: bytes, generation: bytes | None
  ) -> bytes | None:
    """Replaces an object of that generation (None: absent).

    Returns the new generation, or None if somebody else was faster.
    """

  def get(self, key: str) -> Item | None:
    """Reads an object; None if there is none."""

  def list(self, prefix: str) -> list[str]:
    """The keys that start with `prefix`, sorted."""

  def delete(self, key: str) -> None:
    """Deletes an object; an absent one is no error."""

  def delete_prefix(self, prefix: str) -> None:
    """Deletes every object whose key starts with `prefix`."""


@dataclasses.dataclass
class _Waits:
  count: int = 0


store_waits = _Waits()  # A watchdog reads them as a sign of life.


def note_store_wait() -> None:
  """Notes a wait for the store, which has its own deadline.

  Only the main thread counts, because others renew a lease while it hangs.
  """
  if threading.current_thread() is threading.main_thread():
    store_waits.count += 1

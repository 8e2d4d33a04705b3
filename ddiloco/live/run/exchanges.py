"""Opens a run's exchange with its key, and checks that a run is safe there."""

import pathlib
import stat
from typing import Any

from ddiloco.config import (
  ConfigError,
  LiveConfig,
)
from ddiloco.config import values as values_lib
from ddiloco.live.run import releases
from ddiloco.protocol import keys
from ddiloco.store import aws, checking, settings, stores
from ddiloco.store.errors import cannot_lock
from ddiloco.store.exchange import TensorStoreExchange
from ddiloco.store.interface import ExchangeError
from ddiloco.store.sealing import (
  KEY_BYTES_MAX,
  KEY_BYTES_MIN,
  RunKey,
  SealedExchange,
)


def read_key(path: str) -> RunKey:
  """The run key in a file; `ConfigError` unless it is one, and a secret."""
  where = pathlib.Path(path).absolute()
  make = f"Make one: head -c 32 /dev/urandom > {path}; chmod 600 {path}"
  try:
    mode = where.stat().st_mode
    if not stat.S_ISREG(mode):  # a pipe would keep whoever opens it waiting
      raise ConfigError(f"--run_key_file={path} is not a file. {make}.")
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
      raise ConfigError(
        f"--run_key_file={path} is open to others (mode "
        f"{stat.S_IMODE(mode):o}). Run chmod 600 {path}. If others may have "
        "read it, make a new key."
      )
    with where.open("rb") as file:
      secret = file.read(KEY_BYTES_MAX + 1)
  except OSError as error:
    raise ConfigError(
      f"--run_key_file={path} cannot be read: {error.strerror}. {make}."
    ) from error
  if not KEY_BYTES_MIN <= len(secret) <= KEY_BYTES_MAX:
    more = " or more" if len(secret) > KEY_BYTES_MAX else ""
    raise ConfigError(
      f"--run_key_file={path} holds {len(secret)} bytes{more}; a key has "
      f"{KEY_BYTES_MIN} to {KEY_BYTES_MAX}. {make}."
    )
  return RunKey(secret, str(where))


def open_exchange(
  url: str, key: RunKey | None = None, **options: Any
) -> SealedExchange:
  """Opens an exchange, as a run with that key; `ConfigError` if it is none.

  Its `url` also names a configured S3 server, so that other machines find it.
  """
  if url.startswith("memory:"):
    raise ConfigError(
      f"--exchange={url} exists inside one process only, and a run has "
      "several: use a directory, file://, gs:// or s3://."
    )
  try:
    pinned = aws.pin_server(url)
    values_lib.refuse_secrets(url, "it")
    store = TensorStoreExchange(pinned, **options)
  except ValueError as error:
    raise ConfigError(f"--exchange: {error}") from error
  settings.report_store(url)
  return releases.GuardedExchange(store, key, store.url)


def store_options(live: LiveConfig, *, near: bool = False) -> dict[str, Any]:
  """The options with which a run's processes open the exchange.

  One that is `near` the store, as a syncer is, has a fast link. Its background
  transfers may use more of it.
  """
  return {
    "deadline_s": live.store_deadline_s,
    "file_locking": live.file_locking,
    "file_sync": live.file_sync,
    "part_bytes": live.part_bytes,
    "threshold_bytes": 2 * live.part_bytes,
    "in_flight_bytes": (64 if near else 32) * live.part_bytes,
    "background_bytes": (32 if near else 8) * live.part_bytes,
  }


def check_releases(exchange: SealedExchange) -> None:
  """Raises `ConfigError` if another release is training in this exchange.

  It is a `NewerFormat` if that release is newer. The first write to an exchange
  from `open_exchange` makes the same check.
  """
  try:
    if isinstance(exchange, releases.GuardedExchange):
      exchange.check_peers()
    else:
      releases.check_peers(exchange)
  except ExchangeError as error:
    raise ConfigError(f"--exchange cannot be used: {error}") from error


def check_vacant(exchange: SealedExchange) -> None:
  """Raises `ConfigError` if a new run would delete files of the user's.

  A syncer removes whatever it does not need from two folders.
  """
  found = [x for x in exchange.list(keys.STATES) if not keys.state_parts(x)]
  found += [
    x for x in exchange.list(keys.ANSWERS) if keys.answer_round(x) is None
  ]
  if found:
    raise ConfigError(
      f"the exchange {exchange.url} holds {found[0]}, which ddiloco did not "
      "write and a run would delete. Name an empty folder or a new prefix."
    )


def check_exchange(exchange: SealedExchange, live: LiveConfig) -> None:
  """Refuses a store that a run would not be safe in, before there is one.

  Raises `ConfigError` with what it did wrong and what to try.
  """
  url = exchange.url
  if directory := stores.parse(url, "os", "none").directory:
    settings.refuse_unsafe(directory, live.file_locking)
  check_releases(exchange)
  if exchange.get(keys.commit(0)) is not None:
    return
  check_vacant(exchange)
  one, other = (
    TensorStoreExchange(url, **store_options(live)) for _ in range(2)
  )
  try:
    fault = checking.fault_of(one, other)
  except ExchangeError as error:
    if cannot_lock(str(error)):
      fault = f"files there cannot be locked ({error})"
    else:
      raise ConfigError(f"--exchange cannot be used: {error}") from error
  finally:
    one.close()
    other.close()
  if not fault:
    return
  if fault in checking.LATE:
    remedy = (
      "The store shows changes late, so the syncer would miss updates. Use one "
      "with strongly consistent listings. On a network file system, turn its "
      "cache of directories off"
    )
  elif "://" in url and not url.startswith("file:"):
    remedy = (
      "Its server does not support conditional writes, without which two "
      "syncers could commit the same round. Use a store that does"
    )
  elif live.file_locking == "os":
    remedy = (
      "Locks do not work on this file system, and without them two syncers "
      "could commit the same round. Try --config.live.file_locking=lockfile, "
      "or a directory on another file system"
    )
  else:
    remedy = (
      "Lock files do not work on this file system either: use a directory on "
      "another one, or a bucket"
    )
  raise ConfigError(f"--exchange={url} is not safe: {fault}. {remedy}.")

"""Checks the exchange with objects of a run's true sizes, and times it."""

import contextlib
import os
import shutil
import statistics
import time

import numpy as np

from ddiloco._selftest.record import CheckResult, StoreLink
from ddiloco.config import Config, ConfigError
from ddiloco.engine._run.sizes import BYTES_PER_GIGABIT, Sizes
from ddiloco.live import store_check, stores
from ddiloco.live.exchange import TensorStoreExchange
from ddiloco.live.workdir import open_exchange, store_options
from ddiloco.protocol import keys
from ddiloco.report.formats import size

REMEDY = (
  "Check --exchange, the credentials and the rights to create, read, list and "
  "delete objects (docs/reference/bucket.md)."
)
# The kind of a key decides how its value travels.
_RECORD = keys.member(0, 0)
_UPDATE = keys.answer_header(1, 0, 0, 0)
_FRAGMENT = keys.params(1, 0, 0)
_TRIPS = 7
_LINK_PARTS = (4, 16, 64)  # of the transfers that measure the link
_LINK_BYTES_MAX = 1 << 29
_LINK_S = 2.0  # A transfer that takes so long is large enough.


class Altered(Exception):
  """An object was not read back as it was written."""


class Scratch:
  """An exchange of its own in a subfolder, where no key of a run can be."""

  def __init__(self, url: str, name: str, config: Config) -> None:
    """Touches nothing yet; raises `ConfigError` if the URL names no store."""
    open_exchange(url).close()
    place, mark, query = (
      url.partition("?") if url.startswith("s3:") else (url, "", "")
    )
    self._url = f"{place.rstrip('/')}/{name}{mark}{query}"
    self._live = config.live
    self._used = False
    try:
      self.exchange = self.open()
    except ValueError as error:
      raise ConfigError(f"--exchange: {error}") from error

  def open(self) -> TensorStoreExchange:
    """A new handle, as another process would have."""
    return TensorStoreExchange(self._url, **store_options(self._live))

  def put(self, key: str, value: bytes) -> None:
    """Writes an object that `clean` deletes."""
    self._used = True
    self.exchange.put(key, value)

  def upload(self, update: bytes) -> None:
    """Writes an update as a learner does."""
    self.put(_UPDATE, update)

  def clean(self) -> None:
    """Deletes all that was written; raises `ExchangeError` or `OSError`."""
    directory = stores.parse(self._url, "os", "none").directory
    if directory is not None:
      if os.path.isdir(directory):
        shutil.rmtree(directory)
    elif self._used:
      for prefix in (keys.MEMBERS, keys.ANSWERS, keys.STATES):
        self.exchange.delete_prefix(prefix)


def check(
  scratch: Scratch, config: Config, sizes: Sizes
) -> tuple[CheckResult, StoreLink | None]:
  """Tries conditional writes, and then transfers of each size."""
  with contextlib.closing(scratch.open()) as other:
    if fault := store_check.fault_of(scratch.exchange, other):
      remedy = (
        "Use a store with conditional writes. For a directory, try "
        "--config.live.file_locking=lockfile."
      )
      return CheckResult("fail", f"it is not safe: {fault}", remedy), None
  try:
    found = _measure(scratch, config.live.part_bytes, sizes)
  except Altered as error:
    remedy = "Use another store, or remove the proxy or cache in front of it."
    return CheckResult("fail", str(error), remedy), None
  text = (
    f"{found.up_gbps:.3g} Gbit/s up, {found.down_gbps:.3g} down, round trip "
    f"{1e3 * found.round_trip_s:.3g} ms; the largest update "
    f"({size(found.update_bytes)}) uploads in {found.update_up_s:.3g} s, the "
    f"largest fragment ({size(found.fragment_bytes)}) downloads in "
    f"{found.fragment_down_s:.3g} s"
  )
  return CheckResult("ok", text), found


def _measure(scratch: Scratch, part_bytes: int, sizes: Sizes) -> StoreLink:
  # A key for each, because a bucket allows one write a second to a name.
  trips_s = [_transfer(scratch, f"{_RECORD}{i}", 256)[1] for i in range(_TRIPS)]
  trip_s = statistics.median(trips_s)
  request_s = max(_transfer(scratch, f"{_UPDATE}.request", part_bytes))
  request_s = max(request_s - trip_s, request_s / 2)
  # A small model's objects would measure the latency, and not the link.
  for parts in _LINK_PARTS:
    link_bytes = min(parts * part_bytes, _LINK_BYTES_MAX)
    up_s, down_s = _transfer(scratch, f"{_UPDATE}.{parts}", link_bytes)
    if max(up_s, down_s) > _LINK_S:
      break
  update_s = _transfer(scratch, _UPDATE, max(sizes.answer))
  fragment_s = _transfer(scratch, _FRAGMENT, max(sizes.params))
  return StoreLink(
    round_trip_s=trip_s,
    request_gbps=part_bytes / request_s / BYTES_PER_GIGABIT,
    up_gbps=link_bytes / up_s / BYTES_PER_GIGABIT,
    down_gbps=link_bytes / down_s / BYTES_PER_GIGABIT,
    update_bytes=max(sizes.answer),
    update_up_s=update_s[0],
    update_down_s=update_s[1],
    fragment_bytes=max(sizes.params),
    fragment_down_s=fragment_s[1],
  )


def _transfer(scratch: Scratch, key: str, count: int) -> tuple[float, float]:
  """The seconds to write and to read so many random bytes."""
  value = np.random.default_rng(count).bytes(count)
  begun_s = time.perf_counter()
  scratch.put(key, value)
  written_s = time.perf_counter()
  item = scratch.exchange.get(key)
  read_s = time.perf_counter()
  if item is None or item.value != value:
    raise Altered(f"an object of {size(count)} was not read back as written")
  scratch.exchange.delete(key)
  return written_s - begun_s, read_s - written_s

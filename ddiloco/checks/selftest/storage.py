"""Checks and times the exchange and the place where a run keeps checkpoints.

The exchange is tried with objects of a run's true sizes, and the measured link
is compared with the measured steps. The whole training state is saved and
restored where a run would keep it.
"""

import contextlib
import os
import pathlib
import shutil
import statistics
import time

import jax
import numpy as np
from etils import epath

from ddiloco.checks.selftest.hosts import Hosts
from ddiloco.checks.selftest.record import (
  CheckpointTiming,
  CheckResult,
  Steps,
  StoreLink,
)
from ddiloco.config import Config, ConfigError, seconds_to_ns
from ddiloco.config.types import SECOND_NS
from ddiloco.engine.sizes import BYTES_PER_GIGABIT, Sizes, tree_bytes
from ddiloco.live.checkpoint import Checkpoints, checksums
from ddiloco.live.run.exchanges import open_exchange, store_options
from ddiloco.live.run.workdir import checkpoints_of
from ddiloco.protocol import keys, throttle
from ddiloco.protocol.messages import Timing
from ddiloco.protocol.rules import rules_without_run
from ddiloco.report.formats import size
from ddiloco.store import checking, stores
from ddiloco.store.exchange import TensorStoreExchange

CHECKPOINTS_REMEDY = (
  "Set live.checkpoints to a directory or bucket that has room, and that all "
  "hosts can write and read. A bucket needs 'ddiloco[gcs]'."
)
_POSITION = {"next_sample": 1}
_GRACE_S = 30.0  # that Kubernetes and spot VMs give a process to stop


def folder_of(
  config: Config, learner: int, scratch: pathlib.Path
) -> epath.Path:
  """A folder beside the learner's checkpoints, named as the scratch folder."""
  if not config.live.checkpoints:
    return epath.Path(scratch) / "checkpoints"
  own = checkpoints_of(config.live, scratch, learner)
  return epath.Path(own).parent / scratch.name


def check_checkpoints(
  state: object, folder: epath.Path, hosts: Hosts
) -> tuple[CheckResult, CheckpointTiming | None]:
  """Writes one checkpoint, reads it back and deletes it."""
  try:
    if unusable := _try_folder(folder, hosts):
      return unusable, None
    return _save_and_restore(state, folder, hosts)
  finally:
    if hosts.leads and folder.exists():
      folder.rmtree()


def _try_folder(folder: epath.Path, hosts: Hosts) -> CheckResult | None:
  """Fails early where Orbax would wait for hosts that see another disk."""
  marker, detail = folder / "marker", ""
  try:
    if hosts.leads:
      folder.mkdir(parents=True, exist_ok=True)
      marker.write_text("ddiloco selftest")
  except Exception as error:  # Each file system has errors of its own.
    detail = str(error)
  if not hosts.all(not detail):
    return CheckResult(
      "fail", "their folder cannot be written", CHECKPOINTS_REMEDY, detail
    )
  try:
    is_seen = marker.exists()
  except Exception as error:
    is_seen, detail = False, str(error)
  if not hosts.all(is_seen):
    return CheckResult(
      "fail", "the hosts do not share a folder", CHECKPOINTS_REMEDY, detail
    )
  return None


def _save_and_restore(
  state: object, folder: epath.Path, hosts: Hosts
) -> tuple[CheckResult, CheckpointTiming | None]:
  sums = jax.block_until_ready(checksums(state))
  with contextlib.closing(Checkpoints(folder / "state")) as checkpoints:
    begun_s = time.perf_counter()
    checkpoints.save(state, _POSITION, sums)
    hosts.gather("saved")
    saved_s = time.perf_counter()
    restored = checkpoints.restore(state)
    restored_s = time.perf_counter()
  is_same = restored is not None and all(
    map(np.array_equal, checksums(restored.state), sums, strict=True)
  )
  if not hosts.all(is_same):
    text = "the state was not restored as it was saved; the log says why"
    return CheckResult("fail", text, CHECKPOINTS_REMEDY), None
  found = CheckpointTiming(
    tree_bytes(state), saved_s - begun_s, restored_s - saved_s
  )
  text = (
    f"{size(found.bytes)} saved in {found.save_s:.3g} s and restored in "
    f"{found.restore_s:.3g} s"
  )
  if found.save_s <= _GRACE_S:
    return CheckResult("ok", text), found
  remedy = (
    "Give a learner at least that long between SIGTERM and SIGKILL, or it "
    "restarts from an older checkpoint."
  )
  return CheckResult("warn", text, remedy), found


_ROUND_TRIPS = 2  # of a round's records, besides its update and its step


def check_link_speed(
  config: Config, sizes: Sizes, store: StoreLink, steps: Steps
) -> CheckResult:
  """Whether the link is fast enough for the configured H."""
  cycle_s = config.sync.interval_steps * steps.step_s
  up_s = sum(sizes.answer) / (store.up_gbps * BYTES_PER_GIGABIT)
  down_s = sum(sizes.step) / (store.down_gbps * BYTES_PER_GIGABIT)
  busy = max(up_s, down_s) / cycle_s
  fetch_s = store.update_down_s * max(max(sizes.step) / store.update_bytes, 1)
  fetch_s = min(fetch_s, store.fragment_down_s)
  round_s = store.update_up_s + fetch_s + _ROUND_TRIPS * store.round_trip_s
  join_s = store.fragment_down_s * sizes.model / store.fragment_bytes
  text = (
    f"the link is busy {busy:.0%} of the time, the largest round's transfers "
    f"take {round_s / steps.step_s:.3g} steps, and downloading the model "
    f"takes {join_s:.3g} s"
  )
  rules = rules_without_run(config)
  if rules.paced:
    timing = Timing(
      upload_ns=seconds_to_ns(store.update_up_s),
      trip_ns=seconds_to_ns(round_s - fetch_s),
      download_ns=seconds_to_ns(fetch_s),
      crowded=up_s > cycle_s,
    )
    no_syncer = throttle.SyncerTiming(0, 0)
    need = throttle.compute_need(timing, no_syncer, rules)
    stretch = max(busy, need.step_ns / SECOND_NS / steps.step_s)
    real = stretch * config.sync.interval_steps
    effect = f"this link alone makes the real H about {real:,.0f}"
  else:
    stretch = max(busy, round_s / cycle_s)
    effect = "learners wait for this link"
  if stretch <= 1:
    return CheckResult("ok", text)
  return CheckResult(
    "warn",
    text,
    f"With sync.interval_steps = {config.sync.interval_steps}, {effect}. "
    "Choose lighter codecs or a nearer store; ddiloco plan --selftest=FILE "
    "suggests settings.",
  )


STORE_REMEDY = (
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


def check_store(
  scratch: Scratch, config: Config, sizes: Sizes
) -> tuple[CheckResult, StoreLink | None]:
  """Tries conditional writes, and then transfers of each size."""
  with contextlib.closing(scratch.open()) as other:
    if fault := checking.fault_of(scratch.exchange, other):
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

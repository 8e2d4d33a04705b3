"""Whether this machine can take part in a run: one finding for each thing."""

import email.utils
import importlib.util
import os
import pathlib
import shutil
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from typing import NamedTuple

from ddiloco.config.types import SECOND_NS
from ddiloco.engine.version import code_version, library_version
from ddiloco.live import accelerators
from ddiloco.live import devices as devices_lib
from ddiloco.live.run import resolving
from ddiloco.report.formats import duration, size
from ddiloco.report.tapes import TapeReader, find_lives
from ddiloco.store import checking, settings
from ddiloco.store.interface import ExchangeError
from ddiloco.store.sealing import SealedExchange

_DISK_BYTES = 1 << 30  # checkpoints, logs and compiled programs of a small run
_SKEW_S = 60.0  # stores refuse requests that are signed 15 minutes off
_SERVERS = {
  "gs": "https://storage.googleapis.com",
  "s3": "https://s3.amazonaws.com",
}
_GPUS_WITHOUT_JAX = (
  "JAX cannot use the GPUs here, which a PyTorch learner does not need. For "
  "JAX learners only, pip install 'ddiloco[cuda]' in an environment without "
  "PyTorch, whose CUDA libraries it may overwrite"
)


class Finding(NamedTuple):
  """One line of the result; unless it is `well`, something must be done."""

  what: str
  well: bool
  text: str


def examine(
  exchange: SealedExchange, other: SealedExchange, folder: pathlib.Path
) -> Iterator[Finding]:
  """Yields findings, the quick ones first.

  `other` is another handle of the run's exchange, as another process would
  have, and `folder` where this machine would keep what a run leaves.
  """
  yield from _machine(folder)
  yield _store(exchange, other)
  yield _clock(exchange.url)
  try:
    yield _versions(exchange)
  except ExchangeError:  # which the store's line has named
    yield Finding("versions", False, "not compared")


def _machine(folder: pathlib.Path) -> Iterator[Finding]:
  """The findings that need no exchange."""
  # The devices are not opened, because a running learner may hold them.
  devices = accelerators.find()
  text = f"{devices.unusable}{resolving.cores()} cores, no accelerator"
  if devices.numbers:
    text = f"{len(devices.numbers)} {devices.kind}(s)"
    text += "; ddiloco selftest checks that they work"
    is_tpu = devices.kind == accelerators.TPU
    if mismatch := devices_lib.describe_mismatch(is_tpu=is_tpu):
      text += f". {mismatch}"
  is_well = not devices.unusable
  if not is_well and devices.kind == accelerators.GPU and _has_pytorch():
    is_well, text = True, _GPUS_WITHOUT_JAX
  yield Finding("devices", is_well, text)
  free_bytes = shutil.disk_usage(folder).free
  text = f"{size(free_bytes)} free in {folder}"
  if free_bytes < _DISK_BYTES:
    text += ". Free some, or choose another --workdir"
  yield Finding("disk", free_bytes >= _DISK_BYTES, text)


def _has_pytorch() -> bool:
  return importlib.util.find_spec("torch") is not None


def _store(exchange: SealedExchange, other: SealedExchange) -> Finding:
  begun_s = time.monotonic()
  try:
    exchange.get("check")
    answer = duration((time.monotonic() - begun_s) * SECOND_NS)
    # Unsigned: before a run exists, handles reject each other's signatures.
    if fault := checking.fault_of(exchange.unsigned, other.unsigned):
      return Finding("store", False, f"{fault}. Choose another store")
  except ExchangeError as error:
    return Finding("store", False, str(error))
  text = f"reads, writes and conditional writes work; a request takes {answer}"
  return Finding("store", True, text)


def _clock(url: str) -> Finding:
  try:
    skew_s = _server_time(url) - time.time()
  except (OSError, TypeError, ValueError) as error:
    return Finding("clock", True, f"not compared: {error}")
  text, well = f"{abs(skew_s):.1f} s off the store's", abs(skew_s) <= _SKEW_S
  remedy = (
    "" if well else (". Synchronize it, for example with timedatectl set-ntp 1")
  )
  return Finding("clock", well, text + remedy)


def _server_time(url: str) -> float:
  """The time on the store's machine, in Unix seconds."""
  parts = urllib.parse.urlsplit(url)
  if parts.scheme in _SERVERS:
    query = urllib.parse.parse_qs(parts.query)
    server = query.get("endpoint", [_SERVERS[parts.scheme]])[0]
    if parts.scheme == "gs":
      server = settings.server()
    try:
      answer = urllib.request.urlopen(server, timeout=5)
    except urllib.error.HTTPError as error:  # it has answered all the same
      answer = error
    with answer:
      date = answer.headers["Date"]
    return email.utils.parsedate_to_datetime(date).timestamp()
  path = pathlib.Path(parts.path, f".clock-{os.getpid()}")
  try:
    path.touch()  # a network file system's server stamps it
    return path.stat().st_mtime
  finally:
    path.unlink(missing_ok=True)


def _versions(exchange: SealedExchange) -> Finding:
  """Compares this machine with the newest life of every actor."""
  newest = {life.learner: life for life in find_lives(exchange)}
  differences = []
  for life in newest.values():
    header = TapeReader(exchange, life, []).header
    if header is None:
      continue
    if header.code_version != code_version():
      differences.append(f"{header.actor} has ddiloco {header.code_version}")
    for name, version in header.libraries:
      if version not in ("absent", library_version(name)):
        differences.append(f"{header.actor} has {name} {version}")
  if not newest:
    return Finding("versions", True, "no other process to compare with yet")
  if differences:
    text = f"{'; '.join(differences)}. Install the same on all machines"
    return Finding("versions", False, text)
  return Finding("versions", True, "the same as in all processes of this run")

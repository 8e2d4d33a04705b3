"""Finds out which processes of a run are at work.

Leases and heartbeats show which processes a run has, and whether any process of
an unfinished run is at work.
"""

import functools
import os
import pathlib
import socket
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Lease, Member
from ddiloco.report.stored_logs import Exchange
from ddiloco.report.workdir import Session

# The machines of one run may differ in these keys. They say where a machine has
# its files, and how it computes its own steps.
MACHINE_KEYS = (
  "data.path",
  "init.path",
  "learners.attention",
  "learners.devices",
  "learners.mesh",
  "learners.microbatches",
  "learners.processes",
  "learners.remat",
  "learners.threads",
  "live.checkpoints",
  "live.metrics",
  "live.profile",
  "live.standbys",
)


class Peer(NamedTuple):
  """A syncer's lease or a learner's heartbeat, as it is stored."""

  who: str
  key: str
  value: bytes
  format: int | None
  record: Lease | Member | None  # None: it cannot be read

  @property
  def may_be_running(self) -> bool:
    """Whether its process has neither signed off nor is known to have ended."""
    record = self.record
    if record is None or not record.pid:
      return False
    if isinstance(record, Member) and record.left:
      return False
    return not has_ended(record)


@functools.cache
def _identify_machine() -> str:
  """Names the space in which process IDs hold; empty without Linux's /proc."""
  try:
    boot = pathlib.Path("/proc/sys/kernel/random/boot_id").read_text()
    namespace = os.readlink("/proc/self/ns/pid")
  except OSError:
    return ""
  return wire.sha256(f"{boot}{namespace}".encode())[:12]


def make_nonce() -> str:
  """Returns a nonce for a lease or a heartbeat, which also names the machine.

  A host name is not enough: rented machines and containers often share one.
  """
  return f"{_identify_machine()}_{uuid.uuid4().hex}"


def is_here(record: Lease | Member) -> bool:
  """Whether a record's process ID is one of this machine."""
  machine = record.nonce.rpartition("_")[0]  # Earlier releases name none.
  is_elsewhere = machine not in ("", _identify_machine())
  return record.host == socket.gethostname() and not is_elsewhere


def has_ended(record: Lease | Member) -> bool:
  """Whether a record's process ran on this machine and no longer exists."""
  try:
    if is_here(record):
      os.kill(record.pid, 0)
  except PermissionError:
    pass  # It belongs to another user.
  except ProcessLookupError, OverflowError:
    return True
  return False


def read_peers(exchange: Exchange) -> Iterator[Peer]:
  """Yields each shard's syncer, and the newest start of each learner."""
  named: list[tuple[str, str, type[Lease] | type[Member]]] = [
    ("the syncer", key, Lease) for key in exchange.list(keys.LEASES)
  ]
  for incarnation in keys.newest_lives(exchange.list(keys.MEMBERS)).items():
    named.append(
      (f"learner {incarnation[0]}", keys.member(*incarnation), Member)
    )
  for who, key, kind in named:
    if (item := exchange.get(key)) is not None:
      record = messages.try_decode(kind, item.value)
      stated = wire.format_of(item.value)
      yield Peer(who, key, item.value, stated, record)


_LOOK_EVERY_S = 0.2
_WATCH_MAX_S = 60.0
_SIMULATED_HOST = "sim"  # A simulation stores its records when it has ended.


def is_running(
  exchange: Exchange,
  workdir: pathlib.Path,
  sessions: Sequence[Session],
  dead_after_s: float,
) -> bool:
  """Whether the launcher's processes exist, or any process is active."""
  if sessions and not sessions[-1].ended_ns:
    launched = [x.pid for x in sessions[-1].processes if not x.exited_ns]
    if any(_works_in(workdir, pid) for pid in launched):
      return True
  return find_active(exchange, dead_after_s) is not None


def find_active(
  exchange: Exchange,
  dead_after_s: float,
  matters: Callable[[Peer], bool] = lambda peer: True,
) -> Peer | None:
  """Returns a process that `matters` and renews its record, if there is one.

  Clocks of other machines may be wrong, so a process that has not signed off is
  watched. That takes one heartbeat, or `dead_after_s` if all have died.
  """
  end_s = time.monotonic() + min(dead_after_s, _WATCH_MAX_S)
  now = list(filter(matters, list_unfinished(exchange)))
  before = {bytes(peer.value) for peer in now}
  while now and time.monotonic() < end_s:
    time.sleep(_LOOK_EVERY_S)
    now = list(filter(matters, list_unfinished(exchange)))
    for peer in now:
      if bytes(peer.value) not in before:
        return peer
  return None


def _works_in(workdir: pathlib.Path, pid: object) -> bool:
  """Whether a process of this machine has this workdir; IDs are reused."""
  try:
    words = pathlib.Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    given = [x.partition(b"=")[2] for x in words if x.startswith(b"--workdir=")]
    return any(os.path.samefile(path, workdir) for path in given)
  except OSError, ValueError:
    return False


def list_unfinished(exchange: Exchange) -> list[Peer]:
  """Returns the leases and heartbeats of the processes that may still exist."""
  return [
    peer
    for peer in read_peers(exchange)
    if peer.may_be_running
    and peer.record
    and peer.record.host != _SIMULATED_HOST
  ]

"""Reads the leases and heartbeats that show which processes a run has."""

import os
import socket
from collections.abc import Iterator
from typing import NamedTuple

from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Lease, Member
from ddiloco.report.tapes import Exchange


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
    return not has_ended(record.host, record.pid)


def has_ended(host: str, pid: int) -> bool:
  """Whether a process ran on this machine and no longer exists."""
  try:
    if host == socket.gethostname():
      os.kill(pid, 0)
  except PermissionError:
    pass  # It belongs to another user.
  except (ProcessLookupError, OverflowError):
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
      record: Lease | Member | None
      try:
        record = messages.decode(kind, item.value)
      except wire.WireError:
        record = None
      stated = wire.format_of(item.value)
      yield Peer(who, key, item.value, stated, record)

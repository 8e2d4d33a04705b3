"""Finds out whether any process of an unfinished run is at work."""

import os
import pathlib
import time
from collections.abc import Sequence

from ddiloco.report._peers import read_peers
from ddiloco.report.tapes import Exchange
from ddiloco.report.workdir import Session

_LOOK_EVERY_S = 0.2
_WATCH_MAX_S = 60.0
_SIMULATED_HOST = "sim"  # A simulation stores its records when it has ended.


def is_running(
  exchange: Exchange,
  workdir: pathlib.Path,
  sessions: Sequence[Session],
  dead_after_s: float,
) -> bool:
  """Whether the launcher's processes exist, or any process renews its record.

  Clocks of other machines may be wrong, so a process that has not signed off is
  watched. That takes one heartbeat, or `dead_after_s` if all have died.
  """
  if sessions and not sessions[-1].ended_ns:
    launched = [x.pid for x in sessions[-1].processes if not x.exited_ns]
    if any(_works_in(workdir, pid) for pid in launched):
      return True
  end_s = time.monotonic() + min(dead_after_s, _WATCH_MAX_S)
  before = now = _read_signs(exchange)
  while now and time.monotonic() < end_s:
    time.sleep(_LOOK_EVERY_S)
    now = _read_signs(exchange)
    if now - before:
      return True
  return False


def _works_in(workdir: pathlib.Path, pid: object) -> bool:
  """Whether a process of this machine has this workdir; IDs are reused."""
  try:
    words = pathlib.Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    given = [x.partition(b"=")[2] for x in words if x.startswith(b"--workdir=")]
    return any(os.path.samefile(path, workdir) for path in given)
  except (OSError, ValueError):
    return False


def _read_signs(exchange: Exchange) -> set[bytes]:
  """The leases and heartbeats of the processes that may still exist."""
  return {
    bytes(peer.value)
    for peer in read_peers(exchange)
    if peer.may_be_running
    and peer.record
    and peer.record.host != _SIMULATED_HOST
  }

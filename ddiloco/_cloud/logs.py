"""Keeps a host's logs from filling its boot disk.

The services' logs and the system's logs are cut when they reach 256 MiB. libtpu
writes no log files.
"""

import os
import pathlib

# The start-up script names the folder of the system's logs here.
SYSTEM_VARIABLE = "DDILOCO_SYSTEM_LOGS"
BYTES_MAX = 256 << 20  # of each file
_KEPT_SHARE = 16  # One part in this many survives a cut.
# The TPU driver can write tens of gigabytes a day into these.
_SYSTEM_LOGS = ("syslog", "kern.log", "messages", "daemon.log")


def limit(own: pathlib.Path) -> None:
  """Cuts a service's log and the system's logs if they are too long."""
  _cut(own)
  if folder := os.environ.get(SYSTEM_VARIABLE):
    for name in _SYSTEM_LOGS:
      _cut(pathlib.Path(folder, name))


def _cut(path: pathlib.Path) -> None:
  """Keeps the end of a file. Its writers append, so they need no signal."""
  if not path.is_file() or path.stat().st_size <= BYTES_MAX:
    return
  with path.open("a+b") as file:
    file.seek(-(BYTES_MAX // _KEPT_SHARE), os.SEEK_END)
    end = file.read()
    file.truncate(0)
    file.write(end)

"""Shares a role's progress between the hosts of its machine.

Each host of an island restarts its own process, but only the first process
learns that an update was merged. Its service tells the others through the
staging folder, with one write for each process that makes progress.
"""

import uuid

from ddiloco._cloud import staging
from ddiloco._cloud.host import Host, tolerant
from ddiloco.live._restarts import progress


class SharedProgress:
  """What one host knows of its role's progress."""

  def __init__(self, host: Host) -> None:
    self.marker = progress.Marker(host.root / f"{host.service}.progress")
    self._staging = host.staging
    launch = host.deployment.launch
    self._key = staging.progress_key(launch, host.service, host.attempt)
    self._known: bytes | None = None  # the last value written or read
    self._unsent: bytes | None = None
    self._progressed = False

  def publish(self) -> None:
    """Tells the other hosts if this host's process has made progress."""
    if self.marker.clear():
      self._progressed, self._unsent = True, uuid.uuid4().hex.encode()
    if self._unsent is not None:
      with tolerant():
        self._staging.put(self._key, self._unsent)
        self._known, self._unsent = self._unsent, None

  def collect(self) -> bool:
    """Returns whether any host has reported progress since the last call."""
    self.publish()
    progressed, self._progressed = self._progressed, False
    with tolerant():
      value = self._staging.get(self._key)
      if value not in (None, self._known):
        progressed, self._known = True, value
    return progressed

"""Records a loop's ranges and masks while it trains, in case it is killed.

`bounds` finds them in samples. This module confirms each on the whole tensor,
and stores them for `ddiloco.live.run.constraints`. A mask counts only if the
tensor's previous look had no zero that is missing now.
"""

import contextlib
import threading
from collections.abc import Callable, Sequence

import numpy as np

from ddiloco.live.run import constraints
from ddiloco.live.run.constraints import Constraint, Constraints
from ddiloco.loop.observers import Findings
from ddiloco.protocol.final import Start
from ddiloco.store.interface import Exchange, ExchangeError

Read = Callable[[Sequence[str]], dict[str, np.ndarray]]


class ConstraintKeeper:
  """Reads a tensor when its finding changes. No step waits for the store."""

  def __init__(self, start: Start, read: Read) -> None:
    """Takes what returns whole tensors, as the last step has left them."""
    self._start, self._read = start, read
    self._findings: Findings = {}
    self._masks: dict[str, bytes] = {}  # of the previous looks
    self._known: Constraints = {}  # It is replaced, and never changed.
    self._stored: Constraints = self._known
    self._thread: threading.Thread | None = None

  def note_step(self, exchange: Exchange, findings: Findings) -> None:
    """Takes what is known of the tensors after a step."""
    if findings is not self._findings:
      self._confirm(findings)
    is_writing = self._thread is not None and self._thread.is_alive()
    if self._known is not self._stored and not is_writing:
      self._thread = threading.Thread(
        target=self._try_to_store, args=[exchange, self._known], daemon=True
      )
      self._thread.start()

  def _confirm(self, findings: Findings) -> None:
    known = {path: x for path, x in self._known.items() if path in findings}
    for path, finding in findings.items():
      if finding == self._findings.get(path):
        continue
      values = np.asarray(self._read([path])[path], np.float32)
      (low, high), mask = finding.bounds, b""
      if finding.mask_number:
        previous, mask = self._masks.get(path), constraints.pack_mask(values)
        self._masks[path] = mask
        if not (previous and constraints.keeps_mask(values, previous)):
          mask = b""
      known[path] = Constraint(
        low if low is not None and values.min() >= low else None,
        high if high is not None and values.max() <= high else None,
        mask,
      )
    self._findings = findings
    if known != self._known:
      self._known = known

  def _try_to_store(self, exchange: Exchange, known: Constraints) -> None:
    with contextlib.suppress(ExchangeError):  # A later step tries again.
      constraints.write(exchange, self._start, known)
      self._stored = known

  def finish(self, exchange: Exchange) -> None:
    """Stores what is not stored yet; raises `ExchangeError`."""
    if self._thread is not None:
      self._thread.join()
    if self._known is not self._stored:
      constraints.write(exchange, self._start, self._known)

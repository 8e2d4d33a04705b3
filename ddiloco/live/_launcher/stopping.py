"""Stops a launcher's processes, and reports each one that it has to kill.

A process is not killed while it says that it is saving its state. Its own
watchdog ends it if that work hangs.

`ddiloco local` and `ray` stop a process with SIGTERM. They kill it 8 s later,
plus 150 s for each GB of parameters.
"""

import pathlib
import signal
import time
from collections.abc import Callable, Collection
from typing import Protocol

from ddiloco.live._activity.patience import Patience
from ddiloco.live._restarts import progress

_LOOK_S = 0.05


class _Child(Protocol):
  name: str
  log: pathlib.Path

  @property
  def running(self) -> bool: ...

  @property
  def learner(self) -> int | None: ...

  def send(self, number: signal.Signals) -> None: ...

  def stop(self, number: signal.Signals = ...) -> None: ...


class Stopper:
  """Sends SIGTERM, and SIGKILL to a process that neither exits nor saves."""

  def __init__(self, say: Callable[[str], None]) -> None:
    self._say = say
    # For each process, the time since SIGTERM, and since it last was saving.
    self._clocks: dict[str, tuple[Patience, Patience]] = {}
    self._awaited: set[str] = set()
    self._killed: set[str] = set()
    self._is_forced = False

  def force(self) -> None:
    """Gives up on checkpoints, if the user has been told of that choice."""
    self._is_forced = bool(self._awaited)

  def stop_all(
    self,
    children: Collection[_Child],
    poll: Callable[[], object],
    grace_s: float,
  ) -> None:
    """Returns when `poll` has found that all of the processes have ended."""
    while running := [child for child in children if child.running]:
      for child in running:
        self.advance(child, grace_s)
      time.sleep(_LOOK_S)
      poll()

  def advance(self, child: _Child, grace_s: float) -> None:
    """Does what is due to stop a running process. Call it until that ends."""
    if child.name in self._killed:
      return
    if child.name not in self._clocks:
      self._clocks[child.name] = Patience(), Patience()
      child.send(signal.SIGCONT)
      child.stop()
    total, unexcused = self._clocks[child.name]
    is_saving = progress.get_saving_marker(child.log).is_set()
    waited_s = total.look()
    if self._is_forced:
      self._kill(child, "on request")
    elif unexcused.look(progressed=is_saving) > grace_s:
      self._kill(child, f"because it still ran {waited_s:.0f} s after SIGTERM")
    elif is_saving and waited_s > grace_s and child.name not in self._awaited:
      self._awaited.add(child.name)
      self._say(f"waiting for {child.name} to save its state; Ctrl-C kills it")

  def _kill(self, child: _Child, why: str) -> None:
    self._killed.add(child.name)
    child.stop(signal.SIGKILL)
    loss = "No commit is lost"
    if child.learner is not None:
      loss += ", but its last checkpoint may be missing"
    self._say(f"{child.name} is killed {why}. {loss}; see {child.log}")

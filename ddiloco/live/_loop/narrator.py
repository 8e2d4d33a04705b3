"""Reports what a loop is waiting for while it joins or leaves a run."""

import contextlib
import functools
import threading
import time
from collections.abc import Callable, Iterator

from ddiloco.live._loop.background import run_beside

_QUIET_S = 5.0  # before the first line, and between two lines
_REPEAT_S = 60.0  # before a phase is named again


class Narrator:
  """Names the current `phase`, which any thread may set, if it takes long."""

  def __init__(self, say: Callable[[str], None]) -> None:
    self._say = say
    self.phase = ""

  @contextlib.contextmanager
  def report(self, activity: str, phase: str) -> Iterator[None]:
    """Reports on a block, such as "joining", that begins with this phase."""
    self.phase = phase
    with run_beside(functools.partial(self._report_until, activity)):
      yield

  def _report_until(self, activity: str, done: threading.Event) -> None:
    begun_s, said, said_s = time.monotonic(), "", 0.0
    while not done.wait(_QUIET_S):
      phase, elapsed_s = self.phase, time.monotonic() - begun_s
      if phase != said or elapsed_s - said_s >= _REPEAT_S:
        said, said_s = phase, elapsed_s
        self._say(f"ddiloco is {activity} ({elapsed_s:.0f} s): {phase}")

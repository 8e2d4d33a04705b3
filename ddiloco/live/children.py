"""Processes that this one has started, and the journal of their lives."""

import ctypes
import dataclasses
import os
import pathlib
import queue
import signal
import subprocess
import threading
import time
import weakref
from collections.abc import Callable, Collection
from typing import Any

from ddiloco import _shipped
from ddiloco.config import LiveConfig
from ddiloco.config.types import Exit
from ddiloco.live import restarts as restarts_lib
from ddiloco.live.log import logger
from ddiloco.live.restarts import FINAL_CODES, Policy
from ddiloco.report.workdir import JOURNAL, append_line, merges, read_lines

PARENT_VARIABLE = "DDILOCO_PARENT_PID"
STOP_S = 8.0  # for a graceful end; then SIGKILL
_KEEP_S = 0.5  # between looks that take time from a learner
_PS_TIMEOUT_S = 5.0


class Journal:
  """One JSON object a line, of what happened to the run's processes."""

  def __init__(self, workdir: pathlib.Path):
    self._path = workdir / JOURNAL

  def write(self, what: str, **facts: Any) -> None:
    """Appends a line.

    A full disk costs the line: processes must still be looked after.
    """
    line = {"unix_ns": time.time_ns(), "what": what, **facts}
    try:
      append_line(self._path, line)
    except OSError as error:
      logger.warning(
        "%s could not be appended to: %s (%s)", self._path, line, error
      )

  def lines(self, what: str) -> list[dict[str, Any]]:
    """The lines of a kind, of earlier sessions too; torn ones are left out."""
    lines = read_lines(self._path, [])
    return [line for line in lines if line.get("what") == what]


def start_here(child: "Child") -> subprocess.Popen:
  """Starts a role's process on this machine; its output goes to its log."""
  child.log.parent.mkdir(parents=True, exist_ok=True)
  parent = {PARENT_VARIABLE: str(os.getpid())}
  command = [*_shipped.python(), *child.arguments]
  if child.niceness:
    command = ["nice", "-n", str(child.niceness), *command]
  with open(child.log, "ab") as log:
    return subprocess.Popen(
      command,
      stdin=subprocess.DEVNULL,
      stdout=log,
      stderr=subprocess.STDOUT,
      env=os.environ | child.environment | parent,
    )


@dataclasses.dataclass
class Child:
  """A role's process, over all its restarts."""

  name: str  # learner 1 | syncer | standby 1 | evaluator
  arguments: list[str]
  log: pathlib.Path
  niceness: int = 0
  environment: dict[str, str] = dataclasses.field(default_factory=dict)
  begin: Callable[["Child"], Any] = start_here  # returns what Popen does
  process: Any = None
  restarts: int = 0
  started_s: float = 0.0
  restart_s: float | None = None  # when it is due again; None: it is not
  back_s: float | None = None  # the same, once it ends by a fault
  over: bool = False  # ended for good
  code: int | None = None  # of the last exit
  ended_s: float = 0.0  # when that was
  ready: bool = False
  stopping: bool = False  # its end was asked for
  progressed: bool = False  # whether the process that ended last made progress

  @property
  def marker(self) -> restarts_lib.Marker:
    """Where its process reports progress."""
    return restarts_lib.Marker(self.log.with_suffix(".progress"))

  @property
  def learner(self) -> int | None:
    """The learner's number; None for the other roles."""
    kind, _, number = self.name.partition(" ")
    return int(number) if kind == "learner" else None

  @property
  def merges(self) -> bool:
    """Whether it is a syncer, at work or waiting for its turn."""
    return merges(self.name)

  @property
  def running(self) -> bool:
    """Whether a process of this role exists now."""
    return self.process is not None

  def start(self, journal: Journal) -> None:
    """Starts a process."""
    for marker in (self.marker, restarts_lib.get_saving_marker(self.log)):
      marker.clear()  # A launcher that was killed may have left it.
      self.environment = self.environment | marker.environment
    self.process = self.begin(self)
    self.started_s, self.restart_s = time.monotonic(), None
    self.ready = self.stopping = False
    journal.write(
      "start",
      who=self.name,
      pid=self.process.pid,
      clock_ns=time.monotonic_ns(),  # one for all processes of a machine
    )

  def poll(self, journal: Journal) -> int | None:
    """The exit code, once, if the process has ended since the last look."""
    if self.process is None or self.process.poll() is None:
      return None
    self.code, self.ended_s = self.process.returncode, time.monotonic()
    self.progressed = self.marker.clear()
    restarts_lib.get_saving_marker(self.log).clear()
    journal.write(
      "exit",
      who=self.name,
      pid=self.process.pid,
      code=self.code,
      asked=self.stopping,
    )
    self.process = None
    return self.code

  def forgive(self) -> None:
    """Forgets earlier restarts if the last process made progress."""
    if self.progressed:
      self.restarts = 0

  def count_restart(self, live: LiveConfig) -> float | None:
    """Counts a restart after a failure, and returns the delay before it.

    None means that the limit is reached, and the role is to be given up.
    """
    policy = Policy(live.restart_limit, live.restart_backoff_s)
    restart = policy.decide(self.restarts, progressed=self.progressed)
    if restart is None:
      return None
    self.restarts = restart.number
    return restart.delay_s

  def send(self, number: signal.Signals) -> None:
    """Sends a signal, if there is a process to get it."""
    if self.process is not None and self.process.poll() is None:
      self.process.send_signal(number)

  def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
    """Ends the process on request: whatever its exit code, it did not fail."""
    self.stopping = True
    self.send(number)

  def last_words(self, lines: int = 6) -> str:
    """The end of its log, for a message about its end."""
    try:
      text = self.log.read_text(errors="replace")
    except OSError:
      return ""
    return "\n".join(text.splitlines()[-lines:])


def end_all(
  children: Collection[Child], journal: Journal, stop_s: float
) -> None:
  """Sends SIGTERM, and SIGKILL after `stop_s` unless a process is saving."""
  stopper = restarts_lib.Stopper(lambda line: logger.warning("%s", line))
  stopper.stop_all(
    children, lambda: [child.poll(journal) for child in children], stop_s
  )


class OwnSyncer:
  """A standby syncer that a learner keeps running beside itself.

  Only one of the standbys that a run's learners bring merges at a time.
  """

  def __init__(
    self,
    live: LiveConfig,
    workdir: pathlib.Path,
    arguments: list[str],
    environment: dict[str, str] | None = None,
    niceness: int = 0,
  ):
    """Starts it; `arguments` are the flags that bring it to the run."""
    name = f"standby {os.getpid()}"
    self._live, self._journal = live, Journal(workdir)
    self._child = Child(
      name,
      ["-m", _shipped.command_module("syncer"), "--standby", *arguments],
      workdir / "logs" / f"{name.replace(' ', '-')}.log",
      niceness=niceness,
      environment=_shipped.user_path() | (environment or {}),
    )
    self._stop = threading.Event()
    self.error = ""  # why there is none any more
    self.restarts = 0  # including one that is due
    # The kernel ends a process with the thread that has started it.
    self._thread = threading.Thread(target=self._keep, daemon=True)
    self._thread.start()

  def _keep(self) -> None:
    child, live, delay_s = self._child, self._live, 0.0
    while not self._stop.wait(delay_s):
      try:
        child.start(self._journal)
      except OSError as error:
        self.error = f"it cannot be started: {error}"
        break
      while (code := child.poll(self._journal)) is None:
        if self._stop.wait(_KEEP_S):
          end_all([child], self._journal, STOP_S)
          return
      delay_s = None if code in FINAL_CODES else child.count_restart(live)
      if delay_s is None:
        if code != Exit.OK:
          self.error = (
            f"it ended with exit code {code}. The end of {child.log}:\n"
            f"{child.last_words()}"
          )
        break
      self.restarts += 1
      logger.warning(
        "the syncer ended with %d; it is restarted in %.1f s, and the "
        "learners keep training; see %s",
        code,
        delay_s,
        child.log,
      )
    if self.error:
      logger.error("this process has no syncer any more: %s", self.error)

  def close(self) -> None:
    """Ends the standby in good order: another one goes on at once."""
    self._stop.set()
    self._thread.join()


def on_signals(act: Callable[[signal.Signals], Any]) -> None:
  """Calls `act` with each SIGTERM and SIGINT, in a thread.

  A handler runs between any two steps of the main thread, which may hold the
  lock that `act` needs: as when a second signal comes while it acts on one.
  """
  arrived: queue.SimpleQueue[int] = queue.SimpleQueue()  # has no such lock

  def listen() -> None:
    while number := arrived.get():
      act(signal.Signals(number))

  def handle(number: int, frame: object) -> None:
    arrived.put(number)

  # Once other handlers replace these, `act` goes: it may hold a life's arrays.
  weakref.finalize(handle, arrived.put, 0).atexit = False
  threading.Thread(target=listen, name="signals", daemon=True).start()
  for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, handle)


def die_with_parent() -> None:
  """Arranges for this process to get SIGTERM when its launcher dies.

  Linux's kernel sends it, and on other systems a thread does. The launcher
  cannot do it (`preexec_fn`): a fork of a process that has used TensorStore
  aborts.
  """
  parent = os.environ.pop(PARENT_VARIABLE, None)
  if parent is None:
    return
  # A closed terminal signals the whole group. The launcher decides what then.
  signal.signal(signal.SIGHUP, signal.SIG_IGN)
  set_parent_death_signal = 1
  try:
    ctypes.CDLL(None).prctl(set_parent_death_signal, signal.SIGTERM)
  except OSError, AttributeError:
    threading.Thread(
      target=_watch_parent, args=[int(parent)], name="parent", daemon=True
    ).start()
    return
  if os.getppid() != int(parent):  # it died before we asked
    os.kill(os.getpid(), signal.SIGTERM)


def _watch_parent(parent: int) -> None:
  while os.getppid() == parent:
    time.sleep(_KEEP_S)
  os.kill(os.getpid(), signal.SIGTERM)


def is_stopped(pid: int) -> bool:
  """Whether the kernel says that a process is stopped."""
  try:
    stat = pathlib.Path(f"/proc/{pid}/stat").read_text()
  except OSError:
    return not os.path.exists("/proc/self") and _ask_state(pid).startswith("T")
  return stat.rpartition(")")[2].split()[0] == "T"


def _ask_state(pid: int) -> str:
  """Returns the letters that `ps` shows for a process; none if it fails."""
  command = ["ps", "-o", "stat=", "-p", str(pid)]
  try:
    state = subprocess.check_output(command, text=True, timeout=_PS_TIMEOUT_S)
  except OSError, subprocess.SubprocessError:
    return ""
  return state.strip()

"""One warm process starts the others of a machine: each is a fork of it.

To import JAX and what stands on it takes two to three seconds of a core. The
warm process does so once, for all roles and for all their later lives. It uses
neither a device nor a store, whose threads would be missing in a fork.
"""

import contextlib
import ctypes
import gc
import importlib
import json
import os
import pathlib
import runpy
import signal
import subprocess
import sys
import warnings
import weakref
from typing import Any, TextIO

from ddiloco import _shipped
from ddiloco.engine.version import code_version
from ddiloco.live import compiled
from ddiloco.live.children import PARENT_VARIABLE, Child, start_here

# A terminal sends these to the whole group. They wait until a fork is ready.
_TO_ALL = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_TITLE = " " * 1024  # room for what `ps` shows of a fork
# What JAX takes from the environment when it is imported, and roles change.
_READ_AT_IMPORT = {"JAX_PLATFORMS": str} | compiled.VARIABLES


class Fork:
  """A process that was started warm, with the interface of a `Popen`."""

  def __init__(self, warm: "Warm", pid: int):
    """Takes a child of the warm process."""
    self.pid = pid
    self.returncode: int | None = None
    # An open file never shows a later process with the same ID. Some builds of
    # Python lack `os.pidfd_open`, and psutil is too slow for frequent polls.
    self._warm, self._stat = warm, os.open(f"/proc/{pid}/stat", os.O_RDONLY)
    weakref.finalize(self, os.close, self._stat)

  def poll(self) -> int | None:
    """Its exit code, once it has ended."""
    if self.returncode is None and self._has_ended():
      try:
        self.returncode = self._warm.ask(self.pid)
      except OSError, ValueError:  # that is gone, and has told it to end
        self.returncode = -signal.SIGTERM
    return self.returncode

  def send_signal(self, number: int) -> None:
    """Sends a signal, unless it has ended."""
    if self.poll() is None:
      with contextlib.suppress(ProcessLookupError):
        os.kill(self.pid, number)

  def _has_ended(self) -> bool:
    """Whether all its threads have ended, so that waiting cannot block."""
    try:
      fields = os.pread(self._stat, 4096, 0).rpartition(b")")[2].split()
    except ProcessLookupError:
      return True
    state, threads = fields[0], int(fields[17])
    return state in (b"Z", b"X") and threads <= 1


class Warm:
  """The warm process that this one owns; it ends when this one does."""

  def __init__(self, *modules: str):
    """Takes what the processes will import."""
    self._modules = modules
    self._process: subprocess.Popen | None = None

  def begin(self, child: Child) -> Any:
    """Starts a role's process, by itself where none can be forked.

    Its output goes to its log.
    """
    if not os.path.exists("/proc/self"):  # macOS
      return start_here(child)
    child.log.parent.mkdir(parents=True, exist_ok=True)
    environment = os.environ | child.environment
    try:
      if self._process is None or self._process.poll() is not None:
        self._start()
      request = child.arguments, environment, str(child.log), child.niceness
      return Fork(self, self.ask(request))
    except OSError, ValueError:
      return start_here(child)

  def close(self) -> None:
    """Ends the warm process, and with it whatever it has started."""
    if self._process is not None:
      self._process.communicate()
      self._process = None

  def _start(self) -> None:
    self.close()
    self._process = subprocess.Popen(
      [*_shipped.python(), "-m", __name__, *self._modules, _TITLE],
      stdin=subprocess.PIPE,
      stdout=subprocess.PIPE,
    )

  def ask(self, request: Any) -> int:
    """The warm process's answer; `OSError` or `ValueError` if it is gone."""
    self._process.stdin.write(json.dumps(request).encode() + b"\n")
    self._process.stdin.flush()
    return json.loads(self._process.stdout.readline())


def settle_jax() -> None:
  """Has a JAX that was imported warm read the environment again."""
  import jax

  for name, kind in _READ_AT_IMPORT.items():
    if name in os.environ:
      jax.config.update(name.lower(), kind(os.environ[name]))


def _serve(answers: TextIO) -> Any:
  """Forks and waits as asked until nobody can ask; returns in each fork."""
  for line in sys.stdin.buffer:
    request = json.loads(line)
    if isinstance(request, int):
      answer = -signal.SIGTERM  # one of an earlier warm process, see `Fork`
      with contextlib.suppress(ChildProcessError):
        answer = os.waitstatus_to_exitcode(os.waitpid(request, 0)[1])
    else:
      parent = {PARENT_VARIABLE: str(os.getpid())}
      with warnings.catch_warnings():  # of threads: none is needed in a fork
        warnings.simplefilter("ignore")
        answer = os.fork()
      if answer == 0:
        arguments, environment, *rest = request
        return arguments, environment | parent, *rest
    print(answer, file=answers, flush=True)
  sys.exit()


def _become(
  arguments: list[str],
  environment: dict[str, str],
  log: str,
  niceness: int,
  before: dict[str, str],
) -> None:
  """Sets this fork up like a new process, and runs its module.

  `before` was the environment until modules were imported, which may add to it.
  """
  with open(os.devnull, "rb") as nothing, open(log, "ab") as output:
    for number, file in enumerate((nothing, output, output)):
      os.dup2(file.fileno(), number)
  for name in before.keys() - environment.keys():
    os.environ.pop(name, None)
  os.environ.update(environment.items() - before.items())
  os.nice(niceness)
  sys.orig_argv = [*_shipped.python(), *arguments]
  _show("\0".join(sys.orig_argv).encode())
  _, module, *sys.argv[1:] = arguments
  signal.pthread_sigmask(signal.SIG_UNBLOCK, _TO_ALL)
  runpy.run_module(module, run_name="__main__", alter_sys=True)


def _show(title: bytes) -> None:
  """Has `ps` show a command line in place of the warm process's."""
  stat = pathlib.Path("/proc/self/stat").read_text().rpartition(")")[2]
  start, end = map(int, stat.split()[45:47])
  room = end - start
  if len(title) < room:
    ctypes.memmove(start, title.ljust(room, b"\0"), room)


def _main() -> None:
  signal.pthread_sigmask(signal.SIG_BLOCK, _TO_ALL)
  before = dict(os.environ)
  with open(os.dup(1), "w") as answers:
    os.dup2(2, 1)  # what imports print is no answer
    gc.disable()  # what is imported stays: nobody need look through it
    for name in sys.argv[1:-1]:
      importlib.import_module(name)
    gc.freeze()
    gc.enable()
    code_version()  # of what was imported, whatever becomes of the files
    role = _serve(answers)
  _become(*role, before)


if __name__ == "__main__":
  _main()

"""Starts Python as a Mac's terminal would. These tests also run on macOS."""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys

import pytest

from tests.live.processes import DEADLINE_S, ROOT, environment

_WITHOUT_LINUX = pathlib.Path(__file__).with_name("without_linux")
_LIMIT_FILES = "sh", "-c", 'ulimit -Sn 256 && exec "$@"', "sh"


class Laptop:
  """Starts each process in a group of its own, which `close` ends."""

  def __init__(self):
    self._started = []

  def start(self, *arguments):
    folders = [ROOT, _WITHOUT_LINUX] if sys.platform == "linux" else [ROOT]
    process = subprocess.Popen(
      [*_LIMIT_FILES, sys.executable, *map(str, arguments)],
      cwd=ROOT,
      env=environment(PYTHONPATH=os.pathsep.join(map(str, folders))),
      stdin=subprocess.DEVNULL,
      stdout=subprocess.PIPE,
      stderr=subprocess.STDOUT,
      text=True,
      start_new_session=True,
    )
    self._started.append(process)
    return process

  def run(self, *arguments):
    """Returns the output of a process, which must succeed."""
    process = self.start(*arguments)
    output, _ = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 0, output
    return output

  def close(self):
    for process in self._started:
      with process, contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def laptop():
  with contextlib.closing(Laptop()) as laptop:
    yield laptop

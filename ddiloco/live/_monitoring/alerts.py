"""Runs a user's command when the health of a run changes."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence

from ddiloco.config import ConfigError
from ddiloco.live._monitoring.problems import Problem
from ddiloco.live.log import logger

_TIMEOUT_S = 30.0
_RETRY_S = 60.0  # after the command has failed
_State = tuple[str, frozenset[tuple[str, int | None]]]


class Alerter:
  """Tells a command of each change, as one line of JSON on its input.

  The command is split into words once, and runs without a shell. Text from the
  run is only ever in the JSON.
  """

  def __init__(self, command: str, exchange: str) -> None:
    """Raises `ConfigError` if the command cannot be run."""
    try:
      self._words = shlex.split(command)
    except ValueError as error:
      raise ConfigError(f"--on_change cannot be parsed: {error}.") from error
    if not self._words or shutil.which(self._words[0]) is None:
      raise ConfigError(
        f"--on_change={command} names no executable program. It is run without "
        "a shell; for a pipeline, put it into a script."
      )
    self._exchange = exchange
    self._told: _State = "healthy", frozenset()
    self._failed: _State | None = None
    self._retry_s = 0.0

  def update(self, problems: Sequence[Problem], t: int, *, over: bool) -> None:
    """Runs the command if these problems are not those that it knows of."""
    current = [problem for problem in problems if problem.current]
    health = "finished" if over else "unhealthy" if current else "healthy"
    state = health, frozenset(problem.identity for problem in current)
    if state == self._told:
      return
    if state == self._failed and time.monotonic() < self._retry_s:
      return
    event = {
      "health": health,
      "previous": self._told[0],
      "exchange": self._exchange,
      "round": t,
      "problems": [
        {"kind": x.kind, "learner": x.learner, "text": x.text} for x in current
      ],
    }
    if failure := self._run(json.dumps(event).encode() + b"\n"):
      logger.warning("the command of --on_change %s", failure)
      self._failed, self._retry_s = state, time.monotonic() + _RETRY_S
    else:
      self._told, self._failed = state, None

  def _run(self, event: bytes) -> str:
    """Returns how the command failed, or an empty text."""
    try:
      process = subprocess.Popen(
        self._words, stdin=subprocess.PIPE, start_new_session=True
      )
    except OSError as error:
      return f"cannot be started: {error}"
    with process:
      try:
        process.communicate(event, _TIMEOUT_S)
      except subprocess.TimeoutExpired:
        return f"was killed after {_TIMEOUT_S:g} s"
      finally:
        if process.returncode is None:
          # macOS denies the permission if the whole group has just ended.
          with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
    return f"exited with {process.returncode}" if process.returncode else ""

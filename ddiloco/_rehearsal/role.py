"""Runs `ddiloco syncer` or `ddiloco learner` as a process of a rehearsal.

  python -m ddiloco._rehearsal.role SETTINGS COMMAND [FLAGS]

The command is the real one. This module only scales what no config key reaches:
the size of the pieces of a state, and the times of merges and checkpoints. It
also logs when JAX compiles.
"""

import functools
import http.client
import os
import runpy
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import ParamSpec, TypeVar

import msgspec

from ddiloco import _shipped
from ddiloco._rehearsal import server
from ddiloco.types import Exit

_BALLAST_REQUESTS = 8  # at once, as for other large values
_BALLAST_PIECES = 64
_P = ParamSpec("_P")
_T = TypeVar("_T")


class Settings(msgspec.Struct, frozen=True):
  """What a process is told besides its config."""

  compile_log: str  # gets a line with the begin and end of each compilation
  piece_bytes: int  # into which updates, transfers and snapshots are cut
  merge_s: float  # of one fragment, at least
  checkpoint_bytes: int = 0  # at true size; 0: another process carries them
  checkpoint_port: int = 0


def _taking(seconds: float, function: Callable[_P, _T]) -> Callable[_P, _T]:
  """Makes a function take at least so long."""

  @functools.wraps(function)
  def slowed(*args: _P.args, **kwargs: _P.kwargs) -> _T:
    end_s = time.monotonic() + seconds
    result = function(*args, **kwargs)
    time.sleep(max(end_s - time.monotonic(), 0))
    return result

  return slowed


def _carry_checkpoint(settings: Settings, method: str) -> None:
  """Loads the link to the checkpoints with one of them, at its true size."""
  target = f"{server.BALLAST}{settings.checkpoint_bytes // _BALLAST_PIECES}"

  def carry(_: int) -> None:
    link = http.client.HTTPConnection(server.HOST, settings.checkpoint_port)
    try:
      link.request(method, target)
      link.getresponse().read()
    finally:
      link.close()

  with ThreadPoolExecutor(_BALLAST_REQUESTS) as pool:
    list(pool.map(carry, range(_BALLAST_PIECES)))


def _charged_save(
  settings: Settings, save: Callable[_P, None]
) -> Callable[_P, None]:
  def charged(*args: _P.args, **kwargs: _P.kwargs) -> None:
    _carry_checkpoint(settings, "PUT")
    save(*args, **kwargs)

  return charged


def _charged_restore(
  settings: Settings, restore: Callable[_P, _T]
) -> Callable[_P, _T]:
  def charged(*args: _P.args, **kwargs: _P.kwargs) -> _T:
    restored = restore(*args, **kwargs)
    if restored is not None:
      _carry_checkpoint(settings, "GET")
    return restored

  return charged


def _log_compiling(path: str, event: str, seconds: float, **_: object) -> None:
  """Listens to JAX for tracing, lowering and compiling."""
  if event.startswith("/jax/core/compile/"):
    now_s = time.monotonic()
    with open(path, "a") as file:
      file.write(f"{now_s - seconds} {now_s}\n")


def _apply(settings: Settings) -> None:
  # The process that only writes settings can do without these imports.
  import jax

  from ddiloco.engine.syncer_arrays import SyncerArrays
  from ddiloco.live import island
  from ddiloco.live.checkpoint import Checkpoints

  listener = functools.partial(_log_compiling, settings.compile_log)
  jax.monitoring.register_event_duration_secs_listener(listener)
  _replace(island, "_own_address", lambda: server.HOST)
  _replace(SyncerArrays, "merge", _taking(settings.merge_s, SyncerArrays.merge))
  if settings.checkpoint_bytes:
    _replace(Checkpoints, "save", _charged_save(settings, Checkpoints.save))
    restore = _charged_restore(settings, Checkpoints.restore)
    _replace(Checkpoints, "restore", restore)


def _replace(owner: object, name: str, value: object) -> None:
  getattr(owner, name)  # A name that has gone must not be skipped in silence.
  setattr(owner, name, value)


def _end_with_parent() -> None:
  """Waits for the end of standard input, which the rehearsal holds open."""
  os.read(0, 1)
  os._exit(Exit.STOPPED)


def main() -> None:
  """Applies the settings and runs the command."""
  _, settings, command, *flags = sys.argv
  threading.Thread(target=_end_with_parent, daemon=True).start()
  _apply(msgspec.json.decode(settings, type=Settings))
  sys.argv[1:] = flags
  module = _shipped.command_module(command)
  runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
  main()

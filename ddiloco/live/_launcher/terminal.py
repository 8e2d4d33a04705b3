"""Keeps a launcher working when its terminal, or its pipe, is closed."""

import contextlib
import errno
import os
import signal
import sys
from collections.abc import Callable, Iterator
from typing import TextIO, cast


class _Forgiving:
  """A text stream that drops what cannot be written."""

  def __init__(self, stream: TextIO):
    self._stream = stream

  def write(self, text: str) -> int:
    with self._dropping():
      self._stream.write(text)
    return len(text)

  def flush(self) -> None:
    with self._dropping():
      self._stream.flush()

  def __getattr__(self, name: str) -> object:
    return getattr(self._stream, name)

  @contextlib.contextmanager
  def _dropping(self) -> Iterator[None]:
    try:
      yield
    except OSError as error:
      if error.errno in (errno.EIO, errno.EPIPE):
        # It stays closed. Python would fail to flush it at exit, and would
        # change the exit code for that.
        with open(os.devnull, "w") as nowhere:
          os.dup2(nowhere.fileno(), self._stream.fileno())


@contextlib.contextmanager
def optional_output() -> Iterator[None]:
  """Within this block, failing to print is no error."""
  out, err = _Forgiving(sys.stdout), _Forgiving(sys.stderr)
  with (
    contextlib.redirect_stdout(cast(TextIO, out)),
    contextlib.redirect_stderr(cast(TextIO, err)),
  ):
    try:
      yield
    finally:
      out.flush()
      err.flush()


@contextlib.contextmanager
def on_hangup(stop: Callable[[], None]) -> Iterator[None]:
  """Calls `stop` on SIGHUP, unless that is ignored, as it is under nohup.

  `stop` runs in a signal handler, so it must take no lock.
  """
  before = signal.getsignal(signal.SIGHUP)
  if before is not signal.SIG_DFL:
    yield
    return
  signal.signal(signal.SIGHUP, lambda number, frame: stop())
  try:
    yield
  finally:
    signal.signal(signal.SIGHUP, before)

"""Drops the AWS library's errors about sources of credentials that are unused.

When a store is opened, the library sets up every source of its default chain.
It logs errors for those that are not configured, although a later one, such as
the machine's role, may work. TensorStore writes them directly to the standard
error stream, and has no setting for this. Failures to obtain credentials are
logged later, at the first request, and are not affected.

The filter drops the AWS library's errors about default files, the default
profile and a web identity that do not exist. Errors about a source that an
environment variable names are kept. So is the line that says that no
credentials were found, which anonymous access prints too.
"""

import contextlib
import os
import re
import threading
from collections.abc import Iterator

_STDERR = 2
_DRAIN_S = 2.0
_LOCK = threading.Lock()  # The environment and the stream are the process's.
# Abseil prints this before the first message of a process.
_PREAMBLE = r"^WARNING: All log messages before absl::InitializeLog\(\)"


@contextlib.contextmanager
def hide_unused_sources() -> Iterator[None]:
  """A context in which to open a store that uses the default chain."""
  with _LOCK, _drop_lines(_match_harmless()), _replace_missing_config():
    yield


def _match_harmless() -> re.Pattern[bytes]:
  """Matches the errors about sources that the environment does not ask for."""
  environ, patterns = os.environ, [_PREAMBLE]
  if "AWS_SHARED_CREDENTIALS_FILE" not in environ:
    patterns.append(r"Failed to open file\. .*/\.aws/credentials' .* errno:2 ")
  if "AWS_PROFILE" not in environ:
    patterns.append(r"provider could not load a profile at default\.$")
  if not environ.keys() & {"AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"}:
    patterns.append(r"Failed to resolve .*role arn.* during sts web identity")
  return re.compile("|".join(patterns).encode())


@contextlib.contextmanager
def _replace_missing_config() -> Iterator[None]:
  """Names an empty config file, which the library reopens at every renewal."""
  name = "AWS_CONFIG_FILE"
  if name in os.environ or not _is_missing("~/.aws/config"):
    yield
    return
  os.environ[name] = os.devnull
  try:
    yield
  finally:
    del os.environ[name]


def _is_missing(path: str) -> bool:
  try:
    os.lstat(os.path.expanduser(path))
  except OSError as error:
    return isinstance(error, FileNotFoundError)
  return False


@contextlib.contextmanager
def _drop_lines(pattern: re.Pattern[bytes]) -> Iterator[None]:
  """Passes the standard error stream through a filter."""
  try:
    original = os.dup(_STDERR)
  except OSError:  # The process has no such stream.
    yield
    return
  reader, writer = os.pipe()
  args = reader, os.dup(original), pattern
  thread = threading.Thread(target=_forward, args=args, daemon=True)
  thread.start()
  try:
    os.dup2(writer, _STDERR)
    yield
  finally:
    os.dup2(original, _STDERR)
    os.close(original)
    os.close(writer)
    # If another thread has started a child process meanwhile, that child holds
    # the pipe, and the filter goes on forwarding its output.
    thread.join(_DRAIN_S)


def _forward(source: int, target: int, dropped: re.Pattern[bytes]) -> None:
  with open(source, "rb") as lines, open(target, "wb") as output:
    for line in lines:
      if not dropped.search(line):
        output.write(line)
        output.flush()

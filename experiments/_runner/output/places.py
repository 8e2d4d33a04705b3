"""Opens the folder or the bucket that `--output` names."""

import contextlib
import hashlib
import os
import pathlib
import re
from collections.abc import Collection, Iterator
from typing import Protocol

from ddiloco.config import values
from ddiloco.store import aws

from ..jobs import outputs

_BUCKET = re.compile(r"(gs|s3)://")
# A `pathlib.Path` drops the second slash of a URL.
_URL = re.compile(r"[A-Za-z][\w+.-]*:/|(gs|s3):")
# How a study's results begin, or the index of the paper's studies.
_OURS = re.compile(
  rb'(?s)\{\s*"command": .*"runs": |# The paper\'s tables and figures\n'
)


class Output(Protocol):
  """Where a study's files are kept."""

  folder: pathlib.Path  # in which the study works; it may not exist yet

  def save(
    self, needed: Collection[tuple[str, int]] = (), *, may_wait: bool = False
  ) -> None:
    """Makes the pages and the finished runs outlast this command.

    Args:
      needed: the cache key and the seed of each run whose whole workdir must
        stay in the folder.
      may_wait: whether a later call may do it, if the store fails now.
    """

  def fetch(self, path: pathlib.Path) -> None:
    """Brings back into the folder a saved workdir, or one of its files."""

  def read(self, name: str) -> bytes | None:
    """A file beside the folder of runs; None if there is none."""

  def has_foreign_runs(self) -> bool:
    """Whether the folder of runs has files, although no study has used it."""


class _Folder:
  """An `Output` on this machine, which has nothing to copy."""

  def __init__(self, folder: pathlib.Path) -> None:
    self.folder = folder

  def save(
    self, needed: Collection[tuple[str, int]] = (), *, may_wait: bool = False
  ) -> None:
    pass

  def fetch(self, path: pathlib.Path) -> None:
    pass

  def read(self, name: str) -> bytes | None:
    path = self.folder / name
    return path.read_bytes() if path.is_file() else None

  def has_foreign_runs(self) -> bool:
    runs = self.folder / "runs"
    marks = ".*.lock", ".study", f"*/{outputs.FACTS}"
    return any(runs.glob("*")) and not any(any(runs.glob(x)) for x in marks)


def is_bucket(output: str) -> bool:
  """Whether the value of `--output` names a bucket."""
  return bool(_BUCKET.match(output))


def find_folder(output: str) -> pathlib.Path:
  """Returns the folder in which a study works; raises `ValueError`."""
  values.refuse_secrets(output, "--output")
  try:
    if is_bucket(output):
      url = aws.pin_server(output).rstrip("/")
      cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
      name = hashlib.sha256(url.encode()).hexdigest()[:12]
      return pathlib.Path(cache, outputs.STAGING, name).absolute()
    if output.startswith("file://"):
      from ddiloco.store import stores  # It imports TensorStore.

      return pathlib.Path(str(stores.parse(output, "os", "none").directory))
  except ValueError as error:
    raise ValueError(f"--output: {error}") from error
  if _URL.match(output):
    raise ValueError(
      f"--output={output} is no folder or bucket that a study can use. Name a "
      "folder, gs://bucket/prefix or s3://bucket/prefix. For a local folder of "
      f"that name, write ./{output}."
    )
  return pathlib.Path(output)


@contextlib.contextmanager
def open_output(output: str) -> Iterator[Output]:
  """Opens the place, and reads which runs a bucket has; it writes to none."""
  folder = find_folder(output)
  if not is_bucket(output):
    yield _Folder(folder)
    return
  from . import bucket  # It imports TensorStore.

  with bucket.open_bucket(output, folder) as opened:
    yield opened


def refuse_foreign(output: Output, study: str, flag: str) -> None:
  """Raises `ValueError` if a study could replace files of the user's."""
  endings = [".json", ".md", ".svg", ".csv", ".curves.csv"]
  endings += [".tokens.svg", ".time.svg", ".timelines.svg"]
  files = {study + x: output.read(study + x) for x in endings}
  found = [name for name, content in files.items() if content]
  is_begun = (output.folder / "runs" / f".{study}.lock").exists()
  if is_begun or any(_OURS.match(files[name] or b"") for name in found):
    found = []
  if output.has_foreign_runs():
    found.append("runs/")
  if found:
    raise ValueError(
      f"--output={flag} holds {', '.join(found)}, which no study has written "
      "and this one could replace. Name another folder."
    )


def translate_paths(message: str, output: str) -> str:
  """Names a bucket's objects in place of their temporary local copies."""
  if is_bucket(output):
    with contextlib.suppress(ValueError):  # The message is about that.
      url = output.partition("?")[0].rstrip("/")
      return message.replace(f"{find_folder(output)}/", f"{url}/")
  return message

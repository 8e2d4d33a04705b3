"""One host's view of a launch: its files, and what it uploads."""

import contextlib
import os
import pathlib
import socket
from collections.abc import Iterator

import msgspec

from ddiloco._cloud import bundle, staging
from ddiloco._cloud.deployment import Deployment
from ddiloco.engine.ports import ExchangeError
from ddiloco.live.log import logger
from ddiloco.report.workdir import read_config

_LOG_BYTES = 1 << 20  # of the end of each log, in the bucket


@contextlib.contextmanager
def tolerant() -> Iterator[None]:
  """Logs a failure of the bucket, the disk or gcloud, and goes on."""
  try:
    yield
  except (ExchangeError, OSError) as error:
    logger.warning("%s", error)


class Host:
  """The unpacked bundle in `root`, as one service uses it."""

  def __init__(self, root: pathlib.Path, service: str, attempt: int):
    self.root, self.service, self.attempt = root, service, attempt
    self.deployment = msgspec.json.decode(
      (root / staging.DEPLOYMENT).read_bytes(), type=Deployment
    )
    self.workdir = root / bundle.WORKDIR
    self.config = read_config(self.workdir)
    self.key_file = str(root / "run.key") if self.deployment.secret else None
    self.staging = staging.Staging(self.deployment.exchange)
    self._log = root / "logs" / f"{service}.log"
    self._uploaded: dict[str, bytes] = {}

  def flags(self) -> list[str]:
    """The flags that bring a command to the run."""
    key = [f"--run_key_file={self.key_file}"] if self.key_file else []
    exchange = f"--exchange={self.deployment.exchange}"
    return [f"--workdir={self.workdir}", exchange, *key]

  def log_tail(self) -> bytes:
    """The end of this service's log."""
    with contextlib.suppress(FileNotFoundError), self._log.open("rb") as file:
      file.seek(max(os.fstat(file.fileno()).st_size - _LOG_BYTES, 0))
      return file.read()
    return b""

  def upload_log(self) -> None:
    """Copies the end of the log to the bucket, which outlives the host."""
    name = f"{self.service}.{self.attempt}.{socket.gethostname()}.log"
    key = staging.logs_key(self.deployment.launch) + name
    self._upload(key, self.log_tail())

  def upload_result(self, name: str) -> None:
    """Copies a file of the workdir to the bucket, if it exists."""
    if (path := self.workdir / name).exists():
      self._upload(f"{staging.RESULTS}/{name}", path.read_bytes())

  def restore_result(self, name: str) -> None:
    """Brings back a file that an earlier launch has uploaded."""
    path = self.workdir / name
    if not path.exists():
      if value := self.staging.get(f"{staging.RESULTS}/{name}"):
        path.write_bytes(value)

  def _upload(self, key: str, value: bytes) -> None:
    if value != self._uploaded.get(key, b""):
      with tolerant():
        self.staging.put(key, value)
        self._uploaded[key] = value

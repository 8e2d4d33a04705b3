"""The result of a self-test, and its JSON file. Nothing here imports JAX.

The file is meant for bug reports. It therefore holds no URL, path or host name,
and no message of a library, which could quote any of them or a credential.
"""

import dataclasses
import hashlib
import pathlib
from typing import Annotated, Literal

import msgspec

from ddiloco.config import Config, ConfigError

FORMAT = 1
_FILE_BYTES_MAX = 1 << 20

Status = Literal["skip", "ok", "warn", "fail"]
_Positive = Annotated[float, msgspec.Meta(gt=0, lt=1e18)]
_Count = Annotated[int, msgspec.Meta(ge=0)]


class Check(msgspec.Struct, frozen=True):
  """One line of the result."""

  name: str
  status: Status
  text: str
  remedy: str = ""


class Machine(msgspec.Struct, frozen=True):
  """An island's devices and software."""

  platform: str
  device_kind: str
  devices: _Count
  hosts: _Count
  versions: dict[str, str]


class StoreLink(msgspec.Struct, frozen=True):
  """The link between an island's first host and the exchange."""

  round_trip_s: _Positive  # to read a small record
  request_gbps: _Positive  # of a single request, in the slower direction
  up_gbps: _Positive
  down_gbps: _Positive
  update_bytes: _Count  # the largest encoded fragment
  update_up_s: _Positive
  update_down_s: _Positive
  fragment_bytes: _Count  # the largest fragment in f32
  fragment_down_s: _Positive


class Steps(msgspec.Struct, frozen=True):
  """A series of inner steps. None stands for what is unknown."""

  steps: _Count
  rounds: _Count
  compile_s: _Positive
  step_s: _Positive
  mfu: _Positive | None
  device_peak_bytes: _Count | None
  device_limit_bytes: _Count | None
  host_peak_bytes: _Count


class CheckpointTiming(msgspec.Struct, frozen=True):
  """One checkpoint of the whole training state."""

  bytes: _Count
  save_s: _Positive
  restore_s: _Positive


class Report(msgspec.Struct, kw_only=True):
  """All results. A check that failed or was skipped has no measurement."""

  selftest_format: int
  model: str  # see `model_digest`
  checks: list[Check]
  machine: Machine | None = None
  store: StoreLink | None = None
  without_exchange: Steps | None = None
  with_exchange: Steps | None = None
  checkpoint: CheckpointTiming | None = None

  @property
  def failed(self) -> list[str]:
    """The names of the checks that failed."""
    return [check.name for check in self.checks if check.status == "fail"]


@dataclasses.dataclass(frozen=True)
class CheckResult:
  """What a check found on one host."""

  status: Status
  text: str
  remedy: str = ""
  detail: str = ""  # A library's message. It is printed, but never recorded.


def model_digest(config: Config) -> str:
  """Identifies the model whose speed and checkpoints were measured."""
  model = config.program, config.model, config.data.sequence_length
  return hashlib.sha256(repr(model).encode()).hexdigest()[:16]


def to_json(report: Report) -> str:
  """The contents of the file."""
  return msgspec.json.format(msgspec.json.encode(report)).decode() + "\n"


def read(path: str) -> Report:
  """The report in a file; raises `ConfigError` if it holds none."""
  remedy = "Name a file that ddiloco selftest --output has written."
  try:
    with pathlib.Path(path).open("rb") as file:
      report = msgspec.json.decode(file.read(_FILE_BYTES_MAX), type=Report)
  except OSError as error:
    raise ConfigError(
      f"--selftest={path} cannot be read: {error.strerror}. {remedy}"
    ) from error
  except (msgspec.DecodeError, UnicodeDecodeError) as error:
    raise ConfigError(
      f"--selftest={path} is not a self-test's result: {error}. {remedy}"
    ) from error
  if report.selftest_format != FORMAT:
    raise ConfigError(
      f"--selftest={path} has format {report.selftest_format}, and this "
      f"release reads format {FORMAT}. Run ddiloco selftest again."
    )
  return report

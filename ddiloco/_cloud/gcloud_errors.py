"""Reads the status code of a failed `gcloud` command.

gcloud exits with 1 for every error of an API, and prints the status in several
forms. Decisions depend on that status alone, never on the server's message.
"""

import enum
import re


class Code(enum.IntEnum):
  """The errors of google.rpc.Code."""

  CANCELLED = 1
  UNKNOWN = 2
  INVALID_ARGUMENT = 3
  DEADLINE_EXCEEDED = 4
  NOT_FOUND = 5
  ALREADY_EXISTS = 6
  PERMISSION_DENIED = 7
  RESOURCE_EXHAUSTED = 8
  FAILED_PRECONDITION = 9
  ABORTED = 10
  OUT_OF_RANGE = 11
  UNIMPLEMENTED = 12
  INTERNAL = 13
  UNAVAILABLE = 14
  DATA_LOSS = 15
  UNAUTHENTICATED = 16

  @property
  def is_rejection(self) -> bool:
    """Whether the request itself is wrong, so that waiting will not help."""
    return self in (
      Code.INVALID_ARGUMENT,
      Code.NOT_FOUND,
      Code.PERMISSION_DENIED,
      Code.OUT_OF_RANGE,
      Code.UNIMPLEMENTED,
    )

  @property
  def is_outage(self) -> bool:
    """Whether the network has failed, or the service is down or busy."""
    return self in (
      Code.DEADLINE_EXCEEDED,
      Code.RESOURCE_EXHAUSTED,
      Code.INTERNAL,
      Code.UNAVAILABLE,
    )


_BY_NUMBER = {int(code): code for code in Code} | {
  400: Code.INVALID_ARGUMENT,
  401: Code.UNAUTHENTICATED,
  403: Code.PERMISSION_DENIED,
  404: Code.NOT_FOUND,
  408: Code.DEADLINE_EXCEEDED,
  409: Code.ABORTED,
  429: Code.RESOURCE_EXHAUSTED,
  500: Code.INTERNAL,
  501: Code.UNIMPLEMENTED,
  502: Code.UNAVAILABLE,
  503: Code.UNAVAILABLE,
  504: Code.DEADLINE_EXCEEDED,
}
_USAGE_EXIT_CODE = 2
# What follows "ERROR: (COMMAND) ". The group is a status's name or number.
_FORMS = (
  rf"({'|'.join(Code.__members__)})\b",
  r'\{ ?"code": (\d+)',  # an operation that has failed
  r"HttpError accessing .*?'status': '?(\d+)",  # after gcloud's own retries
  r"HTTPError (\d+)",
  r"gs://\S+ not found: (\d+)",
)
# Compute Engine's commands show the status only with --verbosity=debug.
_LOGGED_STATUS = re.compile(r'^DEBUG: \S+ "\w+ /compute/\S+ \S+" (\d+)', re.M)
# Without a response there is no status, but only gcloud's own report.
_NO_RESPONSE = re.compile(
  r"ConnectionError|TransportError|ConnectionPool\(|network connecti"
)


class GcloudError(OSError):
  """A `gcloud` command has failed."""

  def __init__(self, text: str, code: Code = Code.UNKNOWN) -> None:
    super().__init__(text)
    self.code = code


def find_code(number: int) -> Code:
  """The code for a number of google.rpc.Code, or for an HTTP status."""
  return _BY_NUMBER.get(number, Code.UNKNOWN)


def read_code(error: OSError) -> Code:
  """The code of any error that calling gcloud can raise."""
  return error.code if isinstance(error, GcloudError) else Code.UNKNOWN


def parse(command: str, exit_code: int, stderr: str) -> GcloudError:
  """The error of a command that has ended in this way."""
  start = re.search(r"^ERROR: ", stderr, re.M)
  said = " ".join(stderr[start.start() if start else 0 :].split())
  code = _parse_code(exit_code, said, stderr)
  # The headers include the time, which would make each repetition look new.
  said = re.sub(r"response: <\{.*?\}>, ", "", said)
  return GcloudError(f"`{command}` failed: {said}", code)


def _parse_code(exit_code: int, said: str, stderr: str) -> Code:
  if exit_code == _USAGE_EXIT_CODE:
    return Code.INVALID_ARGUMENT
  for form in _FORMS:
    if match := re.match(rf"ERROR: \(\S+\) {form}", said):
      status = match[1]
      return find_code(int(status)) if status.isdigit() else Code[status]
  if logged := _LOGGED_STATUS.findall(stderr):
    return find_code(int(logged[-1]))
  return Code.UNAVAILABLE if _NO_RESPONSE.search(said) else Code.UNKNOWN

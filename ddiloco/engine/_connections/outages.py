"""Tells a failure that may pass from a wrong name, missing rights or damage.

Stores and the model hub are reached through several client libraries, each with
its own exceptions. They are recognized here without importing any of them.

Programs catch a `ConfigError` for both kinds. Commands look at its causes, so
code that turns a store's error into one must raise it `from` that error.
"""

import errno
import re
from collections.abc import Iterator

from ddiloco.config import ConfigError
from ddiloco.engine._connections import errors
from ddiloco.engine.ports import ExchangeError, ExchangeRefused

# It ends a message, and so also marks an outage that another process reports.
ADVICE = "This failure may pass. Try again later."

_CAUSES_MAX = 32
_BUSY_STATUSES = (408, 429)
_UNREACHABLE_ERRNOS = frozenset(
  getattr(errno, name)
  for name in (
    "ECONNABORTED ECONNREFUSED ECONNRESET EHOSTDOWN EHOSTUNREACH EIO ENETDOWN"
    " ENETUNREACH ENOTCONN ESTALE ETIMEDOUT"
  ).split()
)
# The classes for network failures in the standard library, and in aiohttp,
# botocore, google-auth, httpx and requests.
_NETWORK_CLASSES = frozenset(
  "ChunkedEncodingError ClientConnectionError ClientPayloadError"
  " ConnectionError HTTPClientError IncompleteRead NetworkError ProxyError"
  " RemoteProtocolError Timeout TimeoutError TimeoutException gaierror".split()
)
# These look like network failures, but only the user can end them.
_LASTING_CLASSES = frozenset(
  ["OfflineModeIsEnabled", "SSLCertVerificationError"]
)
# TensorStore's other transient codes, such as DATA_LOSS, also report damage.
_TENSORSTORE_OUTAGE = re.compile(r"(ABORTED|DEADLINE_EXCEEDED|UNAVAILABLE): ")


def is_outage(error: BaseException) -> bool:
  """Whether an error comes from a server or a network that may recover."""
  causes = list(_causes(error))
  if any(_class_names(cause) & _LASTING_CLASSES for cause in causes):
    return False
  for cause in causes:
    if str(cause).endswith(ADVICE):
      return True
    if isinstance(cause, ExchangeError):
      return not isinstance(cause, ExchangeRefused)
    if errors.is_interrupted(str(cause)):
      return True
    status = _http_status(cause)
    if status >= 400:
      return status >= 500 or status in _BUSY_STATUSES
    if _is_unreachable(cause):
      return True
  return False


def is_full_disk(error: BaseException) -> bool:
  """Whether an error comes from a disk or a quota that is used up."""
  full = errno.ENOSPC, errno.EDQUOT
  return any(_error_number(cause) in full for cause in _causes(error))


def is_user_error(error: BaseException) -> bool:
  """Whether a learner, syncer or evaluator would fail again after a restart."""
  may_pass = is_outage(error) or is_full_disk(error)
  return isinstance(error, ConfigError) and not may_pass


def explain(error: ConfigError) -> str:
  """The error's message, with advice if the failure may pass."""
  text = str(error)
  if is_user_error(error) or text.endswith(ADVICE):
    return text
  return f"{text.rstrip('.')}. {ADVICE}"


def raise_if_outage(error: Exception, what: str) -> None:
  """For an outage, raises a `ConfigError` that says `what` is unavailable."""
  if is_outage(error):
    cause = errors.describe(error).strip().partition("\n")[0].rstrip(".")
    raise ConfigError(f"{what} is unavailable: {cause}. {ADVICE}") from error


def _causes(error: BaseException) -> Iterator[BaseException]:
  """The error itself, and then the errors that led to it."""
  for _ in range(_CAUSES_MAX):
    yield error
    earlier = error.__cause__
    # Libraries do not always name the cause. This project does.
    if not (earlier or error.__suppress_context__):
      earlier = None if isinstance(error, ConfigError) else error.__context__
    if earlier is None:
      return
    error = earlier


def _class_names(error: BaseException) -> set[str]:
  return {kind.__name__ for kind in type(error).__mro__}


def _http_status(error: BaseException) -> int:
  """The status of the reply that an error reports, or 0."""
  reply = getattr(error, "response", None)
  if isinstance(reply, dict):  # botocore
    status = reply.get("ResponseMetadata", {}).get("HTTPStatusCode")
  else:
    status = (
      getattr(reply, "status_code", None)  # httpx and requests
      or getattr(error, "status", None)  # aiohttp and urllib
      or getattr(error, "code", None)  # gcsfs
      or errors.http_status(str(error))
    )
  return int(str(status)) if str(status).isdecimal() else 0


def _error_number(error: BaseException) -> int | None:
  if isinstance(error, OSError):
    return error.errno
  return errors.error_number(str(error))


def _is_unreachable(error: BaseException) -> bool:
  return bool(
    _class_names(error) & _NETWORK_CLASSES
    or _error_number(error) in _UNREACHABLE_ERRNOS
    or _TENSORSTORE_OUTAGE.match(str(error))
  )

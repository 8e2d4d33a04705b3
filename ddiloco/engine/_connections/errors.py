"""What a store's error message means: TensorStore has no error classes.

The status code opens the message, and an INVALID_ARGUMENT has none.
"""

import enum
import errno
import re

STORE_ERRORS = (ValueError, OSError, RuntimeError, LookupError)


class Remedy(enum.Enum):
  """What may help after an error."""

  RETRY = "retry"
  RENEW = "renew"  # retry with fresh credentials
  RENEW_ONCE = "renew once"  # they may be fresher by now; else nothing
  NONE = "none"


_ERRNO = re.compile(r"os_error_code='(\d+)'")
_STATUS = re.compile(r"http_response_code='(\d+)'")
# Details of a reply, in no order; some have tokens in them.
_DETAILS = re.compile(r" \[(?:http_response|x-amz)[\w-]*='.*", re.DOTALL)
_ATTACHMENTS = re.compile(r" \[[\w -]+(?:\[\d+\])?='.*", re.DOTALL)
_DRIVER_RETRIES = re.compile(r"All 0 retry attempts failed: ")

# ABORTED: a server or the network has failed, to gs and s3; RESOURCE_EXHAUSTED:
# a full disk, too many requests; UNKNOWN: EIO among others.
_TRANSIENT_CODES = frozenset(
  "ABORTED CANCELLED DATA_LOSS DEADLINE_EXCEEDED INTERNAL RESOURCE_EXHAUSTED"
  " UNAVAILABLE UNKNOWN".split()
)
# Of a directory that another process cleans meanwhile.
_CLEANED = {errno.ENOENT, errno.EBUSY, errno.ENOTEMPTY}
# Of a file system that is away, or takes no writes for now: as a disk can be
# freed, a limit (EFBIG, of ulimit -f) can be lifted.
_AWAY = {errno.EFBIG, errno.EROFS, errno.ENOTCONN, errno.ESTALE}
_EXPIRED = re.compile(
  r"\b(ExpiredRequest|ExpiredToken|RequestExpired|TokenRefreshRequired"
  r"|UNAUTHENTICATED)"
)
# A request that was cut off or damaged on its way gets the status 400.
# Cloudflare R2 lists these codes, and TensorStore does not retry them.
_INTERRUPTED = re.compile(r"\b(BadDigest|ClientDisconnect|IncompleteBody)\b")
# Amazon is asked where a bucket is before the first request; any failure of
# that says this.
_NO_REGION = "Failed to resolve aws_region"
_LOCK_HELD = "Failed to open lock file"  # of file_locking=lockfile, in time
# Of a file system without locks. Only Linux gives the last two one number.
_UNSUPPORTED = {
  errno.EINVAL,
  errno.ENOLCK,
  errno.ENOSYS,
  errno.ENOTSUP,
  errno.EOPNOTSUPP,
}
_LOCK_FAILED = re.compile(r"lock.*os_error_code=", re.DOTALL | re.IGNORECASE)


def remedy(message: str) -> Remedy:
  """What may help after an error with this message."""
  if _EXPIRED.search(message) or http_status(message) == "401":
    return Remedy.RENEW
  number = error_number(message)
  if number in _CLEANED | _AWAY or _NO_REGION in message:
    return Remedy.RETRY
  code = message.partition(":")[0]
  if code in _TRANSIENT_CODES or is_interrupted(message):
    return Remedy.RETRY
  if code == "PERMISSION_DENIED" and not number:
    return Remedy.RENEW_ONCE
  return Remedy.NONE


def is_interrupted(message: str) -> bool:
  """Whether the server did not receive the request as it was sent."""
  return http_status(message) == "400" and bool(_INTERRUPTED.search(message))


def is_unauthorized(message: str) -> bool:
  """Whether the server did not accept the credentials at all."""
  return http_status(message) == "401" or message.startswith("UNAUTHENTICATED")


def is_bad_range(message: str) -> bool:
  """Whether a byte range exceeds the object, or the server ignored it."""
  if _ERRNO.search(message):
    return False
  return (
    message.startswith("OUT_OF_RANGE")
    or http_status(message) == "416"
    or "was ignored by server" in message
  )


def is_held_lock(message: str) -> bool:
  """Whether somebody, perhaps dead, holds the lock of the key."""
  return _LOCK_HELD in message and message.startswith("DEADLINE_EXCEEDED")


def cannot_lock(message: str) -> bool:
  """Whether the file system has no such locks."""
  is_about_lock = _LOCK_FAILED.search(message) is not None
  return is_about_lock and error_number(message) in _UNSUPPORTED


def readable(message: str) -> str:
  """The message without what only a debugger wants, and without tokens."""
  text = _DRIVER_RETRIES.sub("", _DETAILS.sub("", message))
  status = http_status(message)
  return f"{text} (HTTP {status})" if status else text


def describe(error: Exception) -> str:
  """The cause for a user's message, without TensorStore's attachments."""
  message = str(error)
  text = readable(_ATTACHMENTS.sub("", message)) or "no response"
  status = http_status(message)
  return f"{text} (HTTP {status})" if status else text


def error_number(message: str) -> int:
  """The operating system's error number in a message, or 0."""
  match = _ERRNO.search(message)
  return int(match[1]) if match else 0


def http_status(message: str) -> str | None:
  """The status of the reply that a message reports, if any."""
  match = _STATUS.search(message)
  return match[1] if match else None

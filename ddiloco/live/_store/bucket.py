"""Reads the settings of a Google Cloud Storage bucket that harm a run.

The fields are those of the JSON API's resource `storage#bucket`.
"""

import http.client
import os
import urllib.parse
import urllib.request
from collections.abc import Iterator

import msgspec

_SERVER = "https://storage.googleapis.com"
_SCOPE = "https://www.googleapis.com/auth/devstorage.read_only"
_TIMEOUT_S = 10.0
_REPLY_BYTES_MAX = 1 << 20
_DAY_S = 86_400
_COLD_CLASSES = ("NEARLINE", "COLDLINE", "ARCHIVE")


class Unreadable(Exception):
  """The settings cannot be read; the message says why."""


class _SoftDelete(msgspec.Struct, rename="camel"):
  retention_duration_seconds: int = 0


class _Versioning(msgspec.Struct):
  enabled: bool = False


class _Action(msgspec.Struct):
  type: str = ""


class _Condition(msgspec.Struct, rename="camel"):
  age: int | None = None  # in days
  is_live: bool | None = None
  matches_prefix: list[str] = []


class _Rule(msgspec.Struct):
  action: _Action = msgspec.field(default_factory=_Action)
  condition: _Condition = msgspec.field(default_factory=_Condition)


class _Lifecycle(msgspec.Struct):
  rule: list[_Rule] = []


class _Bucket(msgspec.Struct, rename="camel"):
  name: str
  location_type: str = ""
  storage_class: str = ""
  soft_delete_policy: _SoftDelete | None = None
  versioning: _Versioning | None = None
  lifecycle: _Lifecycle = msgspec.field(default_factory=_Lifecycle)


def server() -> str:
  """The server to which TensorStore sends the requests for gs:// URLs."""
  return os.environ.get("TENSORSTORE_GCS_HTTP_URL", _SERVER).rstrip("/")


def warnings(url: str) -> list[str]:
  """Each harmful setting of a gs:// URL's bucket with its remedy.

  Raises `Unreadable`.
  """
  _, name, path, _, _ = urllib.parse.urlsplit(url)
  bucket = _read(name)
  folder = f"{path.strip('/')}/".lstrip("/")
  return [*_costly(bucket, f"gs://{name}"), *_deleting(bucket, folder)]


def _deleting(bucket: _Bucket, folder: str) -> Iterator[str]:
  for rule in bucket.lifecycle.rule:
    when = rule.condition
    applies = when.is_live is not False and any(
      folder.startswith(prefix) or prefix.startswith(folder)
      for prefix in when.matches_prefix or [""]
    )
    if rule.action.type == "Delete" and when.age is not None and applies:
      yield (
        f"a lifecycle rule deletes objects after {when.age} days. A run loses "
        "its older logs and restore points to it, and its model if it stops "
        "for that long. Limit the rule to other prefixes, or export in time"
      )


def _costly(bucket: _Bucket, url: str) -> Iterator[str]:
  update = f"gcloud storage buckets update {url}"
  policy = bucket.soft_delete_policy
  if policy and policy.retention_duration_seconds:
    days = policy.retention_duration_seconds / _DAY_S
    yield (
      f"soft delete bills every deleted object for {days:g} days. Turn it off: "
      f"{update} --clear-soft-delete"
    )
  if bucket.versioning and bucket.versioning.enabled:
    yield (
      "versioning keeps and bills every deleted object. Turn it off: "
      f"{update} --no-versioning"
    )
  if bucket.location_type in ("multi-region", "dual-region"):
    yield (
      f"a {bucket.location_type} bucket bills the replication of every write. "
      "Use a bucket in the syncer's region"
    )
  if bucket.storage_class in _COLD_CLASSES:
    yield (
      f"the class {bucket.storage_class} bills reads, and at least 30 days for "
      f"each object. Change it: {update} --default-storage-class=STANDARD"
    )


def _read(name: str) -> _Bucket:
  address = f"{server()}/storage/v1/b/{urllib.parse.quote(name, safe='')}"
  try:
    request = urllib.request.Request(address)
    if server() == _SERVER:  # An emulator gets no credentials.
      request.add_unredirected_header("Authorization", f"Bearer {_token()}")
    with urllib.request.urlopen(request, timeout=_TIMEOUT_S) as reply:
      # Not strict, because the API writes 64-bit integers as strings.
      data = reply.read(_REPLY_BYTES_MAX)
      return msgspec.json.decode(data, type=_Bucket, strict=False)
  except (OSError, ValueError, http.client.HTTPException) as error:
    raise Unreadable(
      f"{error}. Reading them needs the permission storage.buckets.get"
    ) from error


def _token() -> str:
  """An access token from the application default credentials."""
  try:
    import google.auth
    import google.auth.exceptions
    import google.auth.transport.requests
  except ImportError as error:
    raise Unreadable("this needs pip install 'ddiloco[gcs]'") from error
  try:
    credentials, _ = google.auth.default(scopes=[_SCOPE])
    credentials.refresh(google.auth.transport.requests.Request())
  except google.auth.exceptions.GoogleAuthError as error:
    raise Unreadable(str(error)) from error
  return str(credentials.token)

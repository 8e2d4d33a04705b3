"""Turns an s3:// URL into the spec with which TensorStore opens it."""

import configparser
import os
import urllib.parse
from typing import Any

from ddiloco.config.schema import did_you_mean

FORMS = (
  "a directory, file:///directory, gs://bucket/prefix, s3://bucket/prefix or"
  " memory://name (one process only)"
)
_OPTIONS = ("endpoint", "region")
_NO_SECRETS = (
  "Credentials are never in a URL: set AWS_ACCESS_KEY_ID and "
  "AWS_SECRET_ACCESS_KEY, or AWS_PROFILE."
)
_REGION = "us-east-1"  # what servers of other makers take, unless told


def spec(url: str) -> dict[str, Any]:
  """The spec of a bucket's folder; `ValueError` if the URL names none."""
  parts = urllib.parse.urlsplit(url)
  options = dict(urllib.parse.parse_qsl(parts.query, keep_blank_values=True))
  # It may hold secrets by mistake.
  shown = repr(url.partition("?")[0] + ("?..." if "?" in url else ""))
  for name, value in options.items():
    if name not in _OPTIONS:
      hint = did_you_mean(name, _OPTIONS) or "It takes endpoint and region."
      raise ValueError(
        f"{shown} has an unknown option {name!r}. {hint} {_NO_SECRETS}"
      )
    if not value:
      raise ValueError(f"{url!r}: {name} is empty; leave it out or set it")
  if parts.fragment or "@" in parts.netloc or ":" in parts.netloc:
    raise ValueError(f"{shown} names no bucket; use {FORMS}")
  path = urllib.parse.unquote(parts.path).strip("/")
  result: dict[str, Any] = {
    "driver": "s3",
    "bucket": parts.netloc,
    "path": f"{path}/" if path else "",
    # Else every conditional write would cost a second request, which is no
    # safer. A server that ignores conditions fails the check at the start.
    "use_conditional_write": True,
    "aws_credentials": _choose_credentials(),
  }
  if endpoint := options.get("endpoint"):
    server = urllib.parse.urlsplit(endpoint)
    if server.scheme not in ("http", "https") or not server.hostname:
      raise ValueError(f"{shown}: endpoint must be http(s)://host[:port]")
    if "@" in server.netloc:
      raise ValueError(f"{shown}: endpoint holds a user name. {_NO_SECRETS}")
    result |= {"endpoint": endpoint.rstrip("/"), "aws_region": _REGION}
  if region := options.get("region"):
    result["aws_region"] = region
  return result


def uses_default_chain(store: str | dict[str, object]) -> bool:
  """Whether a spec leaves the search for credentials to the AWS library."""
  source = store.get("aws_credentials") if isinstance(store, dict) else None
  return isinstance(source, dict) and source["type"] == "default"


def _choose_credentials() -> dict[str, str]:
  """Names the source that the default chain would use, where that is certain.

  The chain logs errors for every source that it cannot set up, even if an
  earlier one works. Where the chain is needed, `aws_log` has to filter them.
  """
  environ = os.environ
  if environ.get("AWS_ACCESS_KEY_ID") and environ.get("AWS_SECRET_ACCESS_KEY"):
    return {"type": "environment"}
  # Without a profile's name, TensorStore 0.1.86 reads no credentials file.
  profile = environ.get("AWS_PROFILE", "default")
  config = os.path.expanduser(environ.get("AWS_CONFIG_FILE", "~/.aws/config"))
  if not os.path.exists(config) and _has_permanent_keys(profile):
    return {"type": "profile", "profile": profile, "config_file": os.devnull}
  return {"type": "default", "profile": profile}


def _has_permanent_keys(profile: str) -> bool:
  """Temporary keys need the chain, which reads the file again periodically."""
  path = os.environ.get("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")
  parser = configparser.RawConfigParser()
  try:
    parser.read(os.path.expanduser(path), encoding="utf-8")
    names = set(parser.options(profile)) - {"region"}
  except (configparser.Error, UnicodeError):
    return False
  return names == {"aws_access_key_id", "aws_secret_access_key"}

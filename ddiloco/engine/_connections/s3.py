"""Turns an s3:// URL into the spec with which TensorStore opens it."""

import configparser
import contextlib
import dataclasses
import ipaddress
import os
import re
import urllib.parse
from typing import Any

from ddiloco.config.schema import did_you_mean
from ddiloco.engine._connections import aws_config
from ddiloco.engine._connections.aws_config import Server

FORMS = (
  "a directory, file:///directory, gs://bucket/prefix, s3://bucket/prefix or"
  " memory://name (one process only)"
)
_OPTIONS = ("endpoint", "region")
_NO_SECRETS = (
  "Credentials are never in a URL: set AWS_ACCESS_KEY_ID and "
  "AWS_SECRET_ACCESS_KEY, or AWS_PROFILE."
)
_AMAZON = "https://s3.amazonaws.com"  # for buckets in any region
# Buckets whose name can go into a host name. No certificate covers a dot.
_HOST_LABEL = re.compile(r"[a-z0-9][a-z0-9-]{1,61}[a-z0-9]")


def spec(url: str) -> dict[str, Any]:
  """The spec of a bucket's folder; `ValueError` if the URL names none."""
  url = pin_server(url)
  parts, server = urllib.parse.urlsplit(url), find_server(url)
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
  if server.endpoint:
    result["endpoint"] = server.endpoint
  if server.region:
    result["aws_region"] = server.region
  return result


def find_server(url: str) -> Server:
  """The server that an s3:// URL names, or else the configured one.

  Raises `ValueError` if the URL is malformed. It sends no request.
  """
  options = _parse_options(url)
  endpoint = options.get("endpoint", "").rstrip("/")
  has_bucket = urllib.parse.urlsplit(url).netloc
  if endpoint == _AMAZON and has_bucket:
    return Server(region=options.get("region", ""))
  if endpoint:
    return Server(endpoint, options.get("region", aws_config.DEFAULT_REGION))
  server = aws_config.find_server() if has_bucket else Server()
  region = options.get("region", server.region)
  return dataclasses.replace(server, region=region)


def pin_server(url: str) -> str:
  """The URL with the configured server in it, for use on other machines.

  It is returned unchanged if it is no s3:// URL, if it names its own server, or
  if none is configured. Raises `ValueError` if an s3:// URL is malformed.
  """
  if not url.startswith("s3:") or not (server := find_server(url)).setting:
    return url
  parts = urllib.parse.urlsplit(url)
  bucket, endpoint = parts.netloc, server.endpoint
  if server.is_virtual_hosted and (host := add_to_host(bucket, endpoint)):
    bucket, endpoint = "", host
  return make_url(bucket, parts.path, endpoint, server.region)


def pin_amazon(url: str) -> str:
  """Makes a URL without an endpoint reach Amazon, whatever is configured."""
  address, _, query = url.partition("?")
  return f"{address}?endpoint={_AMAZON}{query and '&'}{query}"


def make_url(bucket: str, path: str, endpoint: str, region: str) -> str:
  """An s3:// URL. Without a bucket, the endpoint's host name must hold it."""
  options = {"endpoint": endpoint}
  if region != aws_config.DEFAULT_REGION:
    options["region"] = region
  query = urllib.parse.urlencode(options, safe=":/")
  return f"s3://{bucket}{path or '/'}?{query}"


def add_to_host(bucket: str, endpoint: str) -> str:
  """The endpoint with the bucket in its host name; empty if that cannot be."""
  with contextlib.suppress(ValueError):
    ipaddress.ip_address(urllib.parse.urlsplit(endpoint).hostname or "")
    return ""
  if not _HOST_LABEL.fullmatch(bucket):
    return ""
  return endpoint.replace("://", f"://{bucket}.", 1)


def _parse_options(url: str) -> dict[str, str]:
  """Checks the whole URL, and returns its options."""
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
  if endpoint := options.get("endpoint"):
    server = urllib.parse.urlsplit(endpoint)
    if server.scheme not in ("http", "https") or not server.hostname:
      raise ValueError(f"{shown}: endpoint must be http(s)://host[:port]")
    if "@" in server.netloc:
      raise ValueError(f"{shown}: endpoint holds a user name. {_NO_SECRETS}")
  return options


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
  profile, config = aws_config.get_profile_name(), aws_config.get_config_path()
  if not os.path.exists(config) and _has_permanent_keys(profile):
    return {"type": "profile", "profile": profile, "config_file": os.devnull}
  return {"type": "default", "profile": profile}


def _has_permanent_keys(profile: str) -> bool:
  """Temporary keys need the chain, which reads the file again periodically."""
  parser = configparser.RawConfigParser()
  try:
    parser.read(aws_config.get_credentials_path(), encoding="utf-8")
    names = set(parser.options(profile)) - {"region"}
  except (configparser.Error, UnicodeError):
    return False
  return names == {"aws_access_key_id", "aws_secret_access_key"}

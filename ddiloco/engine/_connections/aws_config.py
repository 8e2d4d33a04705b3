"""Finds the S3 server that the user has configured for AWS's own tools.

TensorStore reads AWS's settings for credentials only. The server is the first
of these that is set, as in botocore:

1. the variable `AWS_ENDPOINT_URL_S3`
2. the variable `AWS_ENDPOINT_URL`
3. `endpoint_url` under `s3`, in the `services` section that the profile names
4. the profile's `endpoint_url`

`AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true`, or that setting in the profile,
turns all four off. The profile is the one that supplies the credentials, so
`AWS_DEFAULT_PROFILE`, which only some of AWS's tools know, has no effect.

A setting that cannot be used is reported and skipped. Releases up to 0.7.0 read
none of them, and their commands must keep working.
"""

import configparser
import dataclasses
import os
import re
import shlex
import urllib.parse
from collections.abc import Iterator, Mapping

IGNORE_VARIABLE = "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"
DEFAULT_REGION = "us-east-1"  # what servers of other makers take, unless told

# For these, TensorStore finds the bucket's region, whatever the host names.
_AMAZON = re.compile(r"https://s3([.-][a-z]{2}-[a-z]+-\d+)?\.amazonaws\.com")

_Settings = Mapping[str, str]


@dataclasses.dataclass(frozen=True)
class Server:
  """An S3 server. No field holds a credential."""

  endpoint: str = ""  # empty for Amazon
  region: str = ""  # empty if Amazon is to be asked
  setting: str = ""  # that names the endpoint; empty if a URL does, or nothing
  is_virtual_hosted: bool = False  # whether the bucket goes into the host name
  warnings: tuple[str, ...] = ()  # about the settings that were skipped


def get_profile_name() -> str:
  """The profile that supplies the credentials and the server."""
  return os.environ.get("AWS_PROFILE", "default")


def get_config_path() -> str:
  """The path of the shared config file."""
  return _expand(os.environ.get("AWS_CONFIG_FILE", "~/.aws/config"))


def get_credentials_path() -> str:
  """The path of the shared credentials file."""
  name = "AWS_SHARED_CREDENTIALS_FILE"
  return _expand(os.environ.get(name, "~/.aws/credentials"))


def find_server() -> Server:
  """Reads the variables and the shared files. It sends no request."""
  files = _SharedFiles()
  switch = files.profile.get("ignore_configured_endpoint_urls", "")
  if os.environ.get(IGNORE_VARIABLE, switch).lower() == "true":
    return Server()
  warnings = files.warnings
  for setting, value in _list_endpoints(files):
    if not value:
      continue
    if not (endpoint := _clean_endpoint(value)):
      # The value is left out, because it may hold a secret by mistake.
      warnings.append(
        f"{setting} is ignored, because it is not of the form "
        "http(s)://host[:port][/path]"
      )
      continue
    if _AMAZON.fullmatch(endpoint):
      break
    region = (
      os.environ.get("AWS_REGION")
      or os.environ.get("AWS_DEFAULT_REGION")
      or files.profile.get("region")
      or DEFAULT_REGION
    )
    style = _parse_nested(files.profile.get("s3", "")).get("addressing_style")
    is_virtual_hosted = style == "virtual"
    return Server(endpoint, region, setting, is_virtual_hosted, tuple(warnings))
  return Server(warnings=tuple(warnings))


class _SharedFiles:
  """The config file, and the profile that it and the credentials file give."""

  def __init__(self) -> None:
    self.warnings: list[str] = []
    self.name = get_profile_name()
    self.config = self._read(get_config_path())
    credentials = self._read(get_credentials_path()).get(self.name, {})
    self.profile = {**self.find_section("profile", self.name), **credentials}
    if os.environ.get("AWS_DEFAULT_PROFILE", self.name) != self.name:
      self.warnings.append("AWS_DEFAULT_PROFILE is ignored. Set AWS_PROFILE")

  def find_section(self, kind: str, name: str) -> _Settings:
    """The last section `[kind name]` of the config file; empty if none."""
    found: _Settings = {}
    for title, settings in self.config.items():
      try:
        words = shlex.split("profile default" if title == "default" else title)
      except ValueError:
        continue
      if words == [kind, name]:
        found = settings
    return found

  def _read(self, path: str) -> Mapping[str, _Settings]:
    parser = configparser.RawConfigParser(
      strict=False, inline_comment_prefixes=("#", ";")
    )
    if not os.path.isfile(path):
      return {}
    try:
      # A comment in another encoding does no harm.
      with open(path, encoding="utf-8-sig", errors="replace") as file:
        parser.read_file(file)
    except OSError as error:
      cause = f"it cannot be read: {error.strerror}"
    except configparser.ParsingError as error:
      # The error's own text quotes the line, which may hold a secret.
      line = getattr(error, "lineno", None) or error.errors[0][0]
      cause = f"its line {line} is no [section] or setting of one in UTF-8"
    else:
      return {title: dict(parser[title]) for title in parser.sections()}
    self.warnings.append(f"any S3 server in {path} is ignored, because {cause}")
    return {}


def _list_endpoints(files: _SharedFiles) -> Iterator[tuple[str, str]]:
  """Yields each setting's description and value, in order of precedence."""
  for variable in "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL":
    yield variable, os.environ.get(variable, "")
  if name := files.profile.get("services"):
    section = f"[services {name}] in {get_config_path()}"
    if not (services := files.find_section("services", name)):
      files.warnings.append(
        f"the AWS profile {files.name} needs a section {section}, which is "
        "missing or empty"
      )
    settings = _parse_nested(services.get("s3", ""))
    yield f"endpoint_url of {section}", settings.get("endpoint_url", "")
  setting = f"endpoint_url of the AWS profile {files.name}"
  yield setting, files.profile.get("endpoint_url", "")


def _parse_nested(text: str) -> _Settings:
  """The indented settings below a key such as `s3`."""
  pairs = (line.partition("=") for line in text.splitlines())
  return {key.strip(): value.strip() for key, _, value in pairs}


def _clean_endpoint(value: str) -> str:
  """The URL without a user name and password; empty if it names no server."""
  try:
    parts = urllib.parse.urlsplit(value.strip())
    is_valid = parts.hostname and parts.port != 0  # It checks the port's range.
  except ValueError:
    return ""
  if not is_valid or parts.scheme not in ("http", "https"):
    return ""
  if parts.query or parts.fragment or len(value.split()) > 1:
    return ""
  host = parts.netloc.rpartition("@")[2]
  return f"{parts.scheme}://{host}{parts.path.rstrip('/')}"


def _expand(path: str) -> str:
  return os.path.expanduser(os.path.expandvars(path))

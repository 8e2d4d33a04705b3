"""Finds an accelerator's library that does not belong to the installed JAX.

Notebook services come with such a library, and pip upgrades JAX without it.
Only the packages' metadata is read, so no device is opened.
"""

import fnmatch
import re
from importlib import metadata

_PLUGINS = ("jax-cuda12-plugin", "jax-cuda13-plugin")


def describe_mismatch(*, is_tpu: bool) -> str:
  """Returns a sentence with the cause and the remedy; "" if all is well."""
  jaxlib = _read_version("jaxlib")
  wanted = dict.fromkeys(_PLUGINS, jaxlib)  # JAX ignores any other plugin.
  if is_tpu:
    pins = re.findall(r"^libtpu==([\d.*]+)", _read_requirements(), re.MULTILINE)
    wanted = {"libtpu": pins[0]} if pins else {}
  for name, pattern in wanted.items():
    found = _read_version(name)
    patterns = pattern, pattern.removesuffix(".*")
    if (
      found and pattern and not any(fnmatch.fnmatch(found, x) for x in patterns)
    ):
      extra = "tpu" if is_tpu else name.split("-")[1]
      return (
        f"{name} {found} does not belong to jaxlib {jaxlib}, which needs "
        f"{pattern}. Run: pip install 'jax[{extra}]=={_read_version('jax')}'"
      )
  return ""


def _read_version(package: str) -> str:
  """Returns the numbers of a package's version; "" if it is not installed."""
  try:
    match = re.match(r"\d+(\.\d+)*", metadata.version(package))
  except metadata.PackageNotFoundError:
    return ""
  return match[0] if match else ""


def _read_requirements() -> str:
  try:
    return "\n".join(metadata.requires("jax") or ())
  except metadata.PackageNotFoundError:
    return ""

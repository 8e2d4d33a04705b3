"""The Python packages that a run's machines install.

Machines get the packages as of the launch, so a slice that is created weeks
later is the same.
"""

import ast
import importlib.metadata
import re

from ddiloco import _shipped

# As in requirements.lock. Its release also decides that of a downloaded Python.
UV = "uv==0.13.15"
_OPTIONAL = ("parquet", "safetensors")  # extras, if they are installed here


def pinned(*extras: str) -> list[str]:
  """The requirements of ddiloco and these extras, at the versions used here.

  Their own requirements are fixed by `Deployment.packages_before`.
  """
  declared = _declared()
  wanted = [x for extra in ("", *extras) for x in declared[extra]]
  wanted += [x for extra in _OPTIONAL for x in declared[extra] if _pin(x)]
  return wanted + sorted({_pin(x) for x in [*wanted, "jaxlib"]} - {""})


def _pin(requirement: str) -> str:
  """The requirement for the installed release; "" if none is installed."""
  name = re.split(r"[^\w.-]", requirement)[0]
  try:
    version = importlib.metadata.version(name)
  except importlib.metadata.PackageNotFoundError:
    return ""
  # No package index has a build from source.
  return "" if re.search(r"\+|dev", version) else f"{name}=={version}"


def _declared() -> dict[str, list[str]]:
  """The requirements by extra; "" has those of every installation."""
  setup = _shipped.LAUNCH.parent / "setup.py"
  if setup.is_file():  # a checkout, which may be newer than its installation
    return _of_setup(setup.read_text(encoding="utf-8"))
  declared: dict[str, list[str]] = {}
  for line in importlib.metadata.requires("ddiloco") or ():
    requirement, _, marker = line.partition(";")
    extra = re.search(r"""extra == ["'](.+?)["']""", marker)
    declared.setdefault(extra[1] if extra else "", []).append(requirement)
  return declared


def _of_setup(source: str) -> dict[str, list[str]]:
  arguments = {
    node.arg: node.value
    for node in ast.walk(ast.parse(source))
    if isinstance(node, ast.keyword)
  }
  declared = {"": ast.literal_eval(arguments["install_requires"])}
  extras = arguments["extras_require"]
  assert isinstance(extras, ast.Dict)
  for key, value in zip(extras.keys, extras.values, strict=True):
    if key and (name := ast.literal_eval(key)) in ("gcs", "tpu", *_OPTIONAL):
      declared[name] = ast.literal_eval(value)
  return declared

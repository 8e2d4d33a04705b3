"""The Python packages that a run's machines install.

Machines get the packages as of the launch, so a slice that is created weeks
later is the same.
"""

import ast
import importlib.metadata
import re

from ddiloco import _shipped
from ddiloco.config import Config, _functions
from ddiloco.engine._progress import wandb_receiver

# As in requirements.lock. Its release also decides that of a downloaded Python.
UV = "uv==0.13.15"
_OPTIONAL = ("parquet", "safetensors")  # extras, if they are installed here
# The extras that a config can need. The Dockerfile installs all of them.
CONFIG_EXTRAS = (*_OPTIONAL, "vqa", "wandb")
# The packages that read a `data.path` with this prefix. No extra has them.
_DATA_LIBRARIES = {"hf": "datasets", "tfds": "tensorflow-datasets"}
_INSTALLED_CLIENTS = ("fsspec", "gcsfs", "huggingface_hub")


def pinned(*extras: str) -> list[str]:
  """The requirements of ddiloco and these extras, at the versions used here.

  Their own requirements are fixed by `Deployment.packages_before`.
  """
  declared = _declared()
  wanted = [x for extra in ("", *extras) for x in declared[extra]]
  wanted += [x for extra in _OPTIONAL for x in declared[extra] if _pin(x)]
  return wanted + sorted({_pin(x) for x in [*wanted, "jaxlib"]} - {""})


def list_needed(config: Config, own: str) -> list[str]:
  """What a config needs beyond `pinned`, and the user's `own` file lacks."""
  declared = _declared()
  needed = [x for extra in _list_extras(config) for x in declared[extra]]
  if reader := find_data_reader(config):
    needed.append(reader)
  named = set(map(_parse_name, own.splitlines()))
  return [_pin(x) or x for x in needed if _parse_name(x) not in named]


def _list_extras(config: Config) -> list[str]:
  functions = _functions.named(config).values()
  is_needed = {
    # Any file may turn out to be Parquet, Arrow or Zstandard.
    "parquet": bool(config.data.path) and config.data.source != "tokens",
    "safetensors": bool(config.init.path),
    "vqa": any(name.startswith("experiments.vqa.") for name in functions),
    "wandb": config.live.metrics == wandb_receiver.NAME,
  }
  return [extra for extra in CONFIG_EXTRAS if is_needed[extra]]


def find_data_reader(config: Config) -> str | None:
  """The package that reads `data.path`, if no extra of ddiloco has it."""
  source, path = config.data.source, config.data.path
  if source in ("sotu", "tokens") or _functions.is_function(source):
    return None
  prefix, colon, rest = path.partition(":")
  if not rest.startswith("//"):
    return _DATA_LIBRARIES.get(prefix) if colon else None
  known = importlib.import_module("fsspec.registry").known_implementations
  if prefix not in known:
    return None
  client: str = known[prefix]["class"].partition(".")[0]
  return None if client in _INSTALLED_CLIENTS else client


def explain_missing_library(config: Config, own: str) -> str:
  """Why the machines cannot get the library of a data set; "" if they can.

  These libraries limit the versions of ddiloco's own dependencies, which are
  pinned. An installer would then silently choose a release that is years old.
  """
  name = find_data_reader(config)
  if name is None or name not in _DATA_LIBRARIES.values():
    return ""
  if _is_installed(name) or name in map(_parse_name, own.splitlines()):
    return ""
  return (
    f"data.path = {config.data.path!r} needs the package {name}. Run `pip "
    f"install {name}` here, so that the machines get a version that fits the "
    "other packages, or name one with --requirements."
  )


def _parse_name(requirement: str) -> str:
  """A requirement's package, in the spelling that package indexes compare."""
  name = re.split(r"[^\w.-]", requirement.strip())[0]
  return re.sub(r"[-_.]+", "-", name).lower()


def _is_installed(name: str) -> bool:
  return any(importlib.metadata.distributions(name=name))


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
    name = ast.literal_eval(key) if key else ""
    if name in ("gcs", "tpu", *CONFIG_EXTRAS):
      declared[name] = ast.literal_eval(value)
  return declared

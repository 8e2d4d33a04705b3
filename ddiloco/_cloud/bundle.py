"""Packs what a run's machines need into one archive.

code/                  this ddiloco, laid out like a checkout
user/                  the user's modules and files; the working directory
workdir/config.json    the resolved config
requirements-*.txt     the packages for TPU hosts and for CPU machines
deployment.json        the machines of this launch

The code travels through the bucket as an archive. Each host checks the archive
against a digest in its start-up script, and refuses an altered one.
"""

import io
import json
import os
import pathlib
import re
import sys
import tarfile
from collections.abc import Iterator, Mapping, Sequence

import msgspec

import ddiloco
from ddiloco import _shipped
from ddiloco._cloud import requirements, staging
from ddiloco._cloud.deployment import Deployment
from ddiloco.config import Config, ConfigError, _functions
from ddiloco.engine._progress import wandb_receiver
from ddiloco.report.formats import size
from ddiloco.report.workdir import RESOLVED
from ddiloco.types import WIRE_FORMAT

WORKDIR = "workdir"
_BYTES_MAX = 4 << 30  # of the user's files; the archive is built in memory
_HUB_NAME = r"\w[\w.-]*/\w[\w.-]*(@.+)?"  # of a model or a tokenizer
_PACKAGE = pathlib.Path(ddiloco.__file__).resolve().parent
_CODE = (
  (_PACKAGE, ("**/*.py",)),
  (_shipped.LAUNCH, ("*.py", "scripts/*.*")),
  (_shipped.EXPERIMENTS, ("**/*.py",)),
)


def resolved(config: Config) -> bytes:
  """The config as a workdir stores it. Each host chooses its own threads."""
  stored = {
    "config": config.to_dict(),
    "sha256": config.digest,
    "format": WIRE_FORMAT,
    "version": ddiloco.__version__,
  }
  return json.dumps(stored).encode()


def user_files(
  config: Config, include: Sequence[str], key_file: str | None
) -> list[pathlib.Path]:
  """The files of the current directory that the machines get.

  These are the paths in `include`, and the modules that the config imports.
  Raises `ConfigError` if the config reads other local files.
  """
  files = set(_imported(config))
  for name in include:
    path = _relative(name)
    if path is None or not path.exists():
      raise ConfigError(
        f"--include={name}: give the relative path of a file or folder in the "
        "current directory."
      )
    files.update(_files_below(path))
  if key_file is not None:  # It must not reach the bucket.
    files = {file for file in files if not file.samefile(key_file)}
  _check_inputs(config, files)
  total = sum(file.stat().st_size for file in files)
  if total > _BYTES_MAX:
    raise ConfigError(
      f"--include names {size(total)}, and at most {size(_BYTES_MAX)} can be "
      "shipped. Put data into a bucket with `ddiloco prepare`."
    )
  return sorted(files)


def _relative(name: str) -> pathlib.Path | None:
  """A path that stays within the current directory; otherwise None."""
  path = pathlib.Path(os.path.normpath(name))
  return None if path.is_absolute() or ".." in path.parts else path


def _files_below(path: pathlib.Path, pattern: str = "*") -> list[pathlib.Path]:
  """A file, or a folder's files without hidden ones and bytecode."""
  if not path.is_dir():
    return [path]
  return [
    file
    for file in path.rglob(pattern)
    if file.is_file()
    and not re.search(r"(^|/)(\.|__pycache__)", str(file.relative_to(path)))
  ]


def _imported(config: Config) -> Iterator[pathlib.Path]:
  """The sources of the imported packages that are in the current directory."""
  from ddiloco.engine import loading  # imports JAX

  for key, value in _functions.named(config).items():
    if (key, value) != ("live.metrics", wandb_receiver.NAME):  # It is built in.
      loading.load_function(key, value)
  here, ours = pathlib.Path.cwd(), [folder for folder, _ in _CODE]
  tops = set()
  for name, module in list(sys.modules.items()):
    file = getattr(module, "__dict__", {}).get("__file__")
    top = name.partition(".")[0]
    for path in (here / top, here / f"{top}.py"):
      if file and path not in ours and pathlib.Path(file).is_relative_to(path):
        tops.add(path.relative_to(here))
  for path in tops:
    yield from _files_below(path, "*.py")


def _check_inputs(config: Config, files: set[pathlib.Path]) -> None:
  shipped = files | {folder for file in files for folder in file.parents}
  inputs = {
    "data.path": config.data.path,
    "data.tokenizer_path": config.data.tokenizer_path,
    "init.path": config.init.path,
  }
  for key, value in inputs.items():
    if not value or re.match(r"\w+:", value):  # a URL, or a data set's name
      continue
    if key != "data.path" and re.fullmatch(_HUB_NAME, value):
      if not os.path.exists(value):
        continue
    folder = re.sub(r"[^/]*[*?[].*", "", value)  # of a pattern
    if _relative(folder) in shipped:
      continue
    remedy = "Make it a relative path, and ship it with --include."
    if key == "data.path":
      remedy = (
        "Tokenize the text into a bucket with `ddiloco prepare --output=gs://"
        "BUCKET/tokens`, and add the flags that it prints. A small folder with "
        "a relative path can be shipped with --include instead."
      )
    raise ConfigError(
      f"{key} = {value!r} is a local path, which the run's machines do not "
      f"have. {remedy}"
    )


def pack(
  deployment: Deployment,
  config: Config,
  files: Sequence[pathlib.Path],
  more_requirements: str = "",
) -> bytes:
  """The archive, compressed."""
  texts = {
    f"{WORKDIR}/{RESOLVED}": resolved(config),
    staging.DEPLOYMENT: msgspec.json.encode(deployment),
    "user/.keep": b"",
  }
  needed = requirements.list_needed(config, more_requirements)
  for kind, extras in (("cpu", ["gcs"]), ("tpu", ["gcs", "tpu"])):
    lines = [*requirements.pinned(*extras), *needed, more_requirements]
    texts[f"requirements-{kind}.txt"] = "\n".join(lines).encode()
  paths = {f"user/{file.as_posix()}": file for file in files}
  for folder, patterns in _CODE:
    for file in (x for pattern in patterns for x in folder.glob(pattern)):
      paths[f"code/{file.relative_to(folder.parent).as_posix()}"] = file
  return _archive(texts, paths)


def _archive(
  texts: Mapping[str, bytes], paths: Mapping[str, pathlib.Path]
) -> bytes:
  buffer = io.BytesIO()
  with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=1) as archive:
    for name, text in texts.items():
      entry = tarfile.TarInfo(name)
      entry.size = len(text)
      archive.addfile(entry, io.BytesIO(text))
    for name, path in sorted(paths.items()):
      entry, stat = tarfile.TarInfo(name), path.stat()
      entry.size, entry.mtime = stat.st_size, int(stat.st_mtime)
      with path.open("rb") as file:
        archive.addfile(entry, file)
  return buffer.getvalue()

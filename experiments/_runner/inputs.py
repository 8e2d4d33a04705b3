"""Digests of what a config only names: modules, data and checkpoints.

They are part of a run's cache key, so that editing one of these files makes a
study repeat its runs. Each is computed once in a process.

A run's cache key covers:

- every key of the resolved config, including defaults and derived values;
- the code version, which is a digest of the source files in `ddiloco/`;
- the source of each module that the config names as `module:function`, and of
  the modules beside it that it imports;
- the content of the corpus, the tokenizer, the initial checkpoint and a fault
  script's file, and a copy of the plain file.
  A corpus that is remote or larger than 1 GiB counts by its
  files' sizes and versions, and a dataset of a library (`hf:`, `tfds:`) only by
  its name.

Later studies in a folder keep their runs in `runs/NAME/`. Any change to the
code in `ddiloco/` changes every key. So `--extend` matches the published runs
of other code by their recorded settings instead, and marks them (`kept_runs`).

The code version is part of a study's cache key, although any edit then repeats
all runs. An unmarked run of other code would be a silent wrong result.
"""

import ast
import functools
import glob
import hashlib
import importlib.util
import json
import os
import pathlib
import re
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec

from ddiloco import _shipped
from ddiloco.config import Config, ConfigError, DataConfig
from ddiloco.config import values as values_lib
from ddiloco.config.schema import flatten
from ddiloco.engine.version import code_version
from ddiloco.lm.text import listing
from ddiloco.lm.tokens import manifest
from ddiloco.lm.weights import digests as digests_lib

from . import run_flags

_FUNCTION = re.compile(r"([A-Za-z_]\w*(?:\.\w+)*):[A-Za-z_]\w*")
# A larger corpus, like a remote one, is known by its files' sizes and versions.
_READ_BYTES_MAX = 1 << 30
_LIBRARY_FOLDERS = frozenset(["site-packages", "dist-packages"])


class Scaled(int):
  """A length for a study's own budget, which another budget stretches."""


class DrawnFaults(str):
  """A script of random failures, for a run whose length is only estimated."""


@functools.cache
def make_key(seconds: float, *stages: tuple[str, ...]) -> str:
  """The cache key of a run, from the arguments of each of its stages."""
  facts: list[object] = [code_version(), seconds]
  for arguments in filter(None, stages):
    config = run_flags.resolve(arguments)
    facts += [config.digest, digests(config), run_flags.list_others(arguments)]
    facts += list_compute_digests(arguments)
  return hashlib.sha256(json.dumps(facts).encode()).hexdigest()[:12]


def digests(config: Config) -> dict[str, str]:
  """The digests by config key; raises `ConfigError` for a missing input."""
  data = config.data
  found = {}
  for key, value in flatten(config.to_dict()).items():
    if isinstance(value, str) and (match := _FUNCTION.fullmatch(value)):
      found[key] = _module_digest(match[1])
      exists = found[key] or _spec_of_package(match[1])
      if key in values_lib.KEYS and not exists:
        raise ConfigError(
          f"{key} = {value!r}, but there is no module {match[1]}. Put it "
          "beside the study or in the current directory, or install it."
        )
  if ":" in data.source:  # Only the function knows what its path means.
    found["data.path"] = _path_digest(data.path)
  else:
    found["data.path"] = _corpus_digest(data.source, data.path)
  found["data.tokenizer_path"] = _path_digest(data.tokenizer_path)
  found["faults"] = _path_digest(config.faults)
  found["init.path"] = _checkpoint_digest(config.init.path)
  return found


def list_compute_digests(arguments: Iterable[str]) -> list[str]:
  """The digest of the copy of the plain file that a run trains, if any."""
  paths = (x.removeprefix("--compute=") for x in arguments if "--compute=" in x)
  return [_path_digest(path) for path in paths if path.endswith(".py")]


def find_user_modules(
  configs: Iterable[Config], files: Iterable[pathlib.Path]
) -> dict[pathlib.Path, pathlib.Path]:
  """The source files that configs name or files import, with their own imports.

  Each maps to the folder from which it is imported. Libraries are left out.
  """
  values = (x for config in configs for x in flatten(config.to_dict()).values())
  matches = (_FUNCTION.fullmatch(x) for x in values if isinstance(x, str))
  names = [match[1] for match in matches if match]
  names += [name for file in files for name in _list_imports(file, "")]
  found = {}
  for name in names:  # The list grows on the way.
    more = [name.rpartition(".")[0]]
    if (root := _find_user_root(name)) and (file := _source(root, name)):
      found[file] = root
      more += _list_imports(file, ".".join(file.relative_to(root).parts[:-1]))
    names += [x for x in dict.fromkeys(more) if x and x not in names]
  return found


@functools.cache
def _find_user_root(name: str) -> pathlib.Path | None:
  """The folder from which a module is imported, unless it is a library's."""
  top = name.partition(".")[0]
  if top == "ddiloco" or top in sys.stdlib_module_names:
    return None
  root = _root_of(name)
  return root if root and _LIBRARY_FOLDERS.isdisjoint(root.parts) else None


@functools.cache
def _list_imports(file: pathlib.Path, package: str) -> tuple[str, ...]:
  return tuple(_imports(file, package))


def _digest(*parts: object) -> str:
  return hashlib.sha256(repr(parts).encode()).hexdigest()


def _files_digest(root: pathlib.Path, files: list[pathlib.Path]) -> str:
  names = [file.relative_to(root).as_posix() for file in files]
  stats = [file.stat() for file in files]
  if sum(stat.st_size for stat in stats) > _READ_BYTES_MAX:
    return _digest(names, [(x.st_size, x.st_mtime_ns) for x in stats])
  contents = []
  for file in files:
    with file.open("rb") as stream:
      contents.append(hashlib.file_digest(stream, "sha256").hexdigest())
  return _digest(names, contents)


@functools.cache
def _path_digest(path: str) -> str:
  """The digest of a local file, folder or pattern; empty for any other text."""
  root = pathlib.Path(os.path.expanduser(path))
  if os.path.isfile(root):
    return _files_digest(root.parent, [root])
  if path and os.path.isdir(root):
    files = sorted(file for file in root.rglob("*") if file.is_file())
    return _files_digest(root, files)
  matches = sorted(glob.glob(str(root), recursive=True)) if path else []
  if files := [pathlib.Path(x) for x in matches if os.path.isfile(x)]:
    return _files_digest(pathlib.Path(os.path.commonpath(files)), files)
  return ""


@functools.cache
def _checkpoint_digest(path: str) -> str:
  return digests_lib.pinned(Config().with_keys("init", path=path)).init.sha256


@functools.cache
def _corpus_digest(source: str, path: str) -> str:
  from ddiloco.lm import documents  # imports JAX
  from ddiloco.lm.text import sources
  from ddiloco.lm.tokens import shard_files

  data = DataConfig(source, os.path.expanduser(path))
  if documents.is_prepared(data):  # Its manifest has the files' digests.
    return _digest(manifest.Folder(data.path).read() or _path_digest(path))
  if found := shard_files.find(data, is_new=False):
    sizes = [(file.name, file.entry.size) for file in found.shards]
    return _digest([sizes, [head.hex() for head in found.heads.values()]])
  config = Config(data=data)
  files: list[listing.File] = sources.Source(config).listing.files
  if "://" in path or sum(x.entry.size for x in files) > _READ_BYTES_MAX:
    return _digest(documents.stamps(config))
  return _digest(documents.fingerprint(config))


@functools.cache
def _module_digest(name: str) -> str:
  """The digest of a module, and of those beside it that it imports.

  None of them is run. The package itself is covered by its code version.
  """
  top = name.partition(".")[0]
  root = None if top == "ddiloco" else _root_of(name)
  if root is None:
    return ""
  is_library = root.name in _LIBRARY_FOLDERS
  names, files = [name], set()
  for module in names:  # The list grows on the way.
    package = module.partition(".")[0]
    if package == "ddiloco" or (is_library and package != top):
      continue
    if file := _source(root, module):
      files.add(file)
      imported = _imports(file, ".".join(file.relative_to(root).parts[:-1]))
    else:
      imported = iter(())
    more = dict.fromkeys([module.rpartition(".")[0], *imported])
    names += [x for x in more if x and x not in names]
  return _files_digest(root, sorted(files))


def _source(root: pathlib.Path, module: str) -> pathlib.Path | None:
  path = root.joinpath(*module.split("."))
  files = path / "__init__.py", path.with_name(f"{path.name}.py")
  return next((file for file in files if file.is_file()), None)


def _spec_of_package(name: str) -> ModuleSpec | None:
  """Finds a module's top-level package, without importing it."""
  try:
    return importlib.util.find_spec(name.partition(".")[0])
  except ImportError, ValueError:
    return None


def _root_of(name: str) -> pathlib.Path | None:
  """The folder from which a module would be imported."""
  spec = _spec_of_package(name)
  if spec is None:
    places: list[str] = []
  else:
    places = list(spec.submodule_search_locations or [spec.origin or ""])
  roots = [pathlib.Path(place).parent for place in places if place]
  roots.append(_shipped.EXPERIMENTS.parent)
  return next((root for root in roots if _source(root, name)), None)


def _imports(file: pathlib.Path, package: str) -> Iterator[str]:
  """The names that a file imports, some of which may not be modules."""
  try:
    tree = ast.parse(file.read_bytes())
  except SyntaxError, ValueError:
    return  # The run reports it.
  for node in ast.walk(tree):
    if isinstance(node, ast.Import):
      yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
      parents = package.rsplit(".", node.level - 1)[:1] if node.level else []
      for alias in node.names:
        yield ".".join(filter(None, [*parents, node.module, alias.name]))

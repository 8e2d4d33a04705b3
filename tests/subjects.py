"""Reads the rules that the private packages of a layer state for themselves.

A subject is a private package inside a layer, such as `ddiloco.live._store`.
Its docstring has up to two paragraphs that name modules of the same layer:

  It also owns the public modules `exchange` and `stores`.

  Within its layer, it may import `_run` and `log`.

Public modules keep their paths, so they belong to a subject without being in
its folder. The name of a subject stands for all the modules that it owns.
"""

import ast
import dataclasses
import functools
import pathlib
import re

OWNS = "It also owns"
MAY_IMPORT = "Within its layer, it may import"


@dataclasses.dataclass(frozen=True)
class Subject:
  owns: frozenset[str]
  may_import: frozenset[str]


def parse(package: str, source: str) -> Subject:
  """The rules in the source of a package's `__init__.py`."""
  tree = ast.parse(source)
  text = ast.get_docstring(tree) or ""
  assert MAY_IMPORT in text, f"{package} needs a paragraph '{MAY_IMPORT} ...'"
  assert len(tree.body) == 1, f"{package} may hold only its docstring"
  layer = package.rpartition(".")[0]

  def names(opening):
    paragraph = text.partition(opening)[2].partition("\n\n")[0]
    return frozenset(f"{layer}.{x}" for x in re.findall(r"`(\w+)`", paragraph))

  return Subject(names(OWNS), names(MAY_IMPORT))


def read(root: pathlib.Path) -> dict[str, Subject]:
  """Every subject of the project, by its package's name."""
  found = {}
  for folder in sorted({x.parent for x in root.glob("ddiloco/*/_*/*.py")}):
    package = ".".join(folder.relative_to(root).parts)
    found[package] = parse(package, (folder / "__init__.py").read_text("utf-8"))
  return found


def find_owner(subjects: dict[str, Subject], name: str) -> str:
  """The subject that a dotted name belongs to, or else its module."""
  module = ".".join(name.split(".")[:3])
  return next((k for k, x in subjects.items() if module in x.owns), module)


@functools.cache
def list_imported_names(source: str) -> list[str]:
  names = []
  for node in ast.walk(ast.parse(source)):
    if isinstance(node, ast.Import):
      names += [alias.name for alias in node.names]
    elif isinstance(node, ast.ImportFrom):
      names += [f"{node.module}.{alias.name}" for alias in node.names]
  return names


def list_imports(subjects, module: str, source: str) -> set[str]:
  """The other subjects and modules of its own layer that a module imports."""
  names = list_imported_names(source)
  layer = ".".join(module.split(".")[:2]) + "."
  owners = {find_owner(subjects, x) for x in names if x.startswith(layer)}
  return owners - {find_owner(subjects, module)}


def find_violations(subjects, module: str, source: str) -> list[str]:
  """The imports of a module that its subject's docstring does not allow."""
  owner = find_owner(subjects, module)
  if owner not in subjects:
    return []
  imported = list_imports(subjects, module, source)
  return [
    f"{module} imports {x}, which the docstring of {owner} does not allow"
    for x in sorted(imported - subjects[owner].may_import)
  ]

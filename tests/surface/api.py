"""Reads public names and signatures with griffe, and compares them.

A name is public if no part of it starts with an underscore. A name that a
module imports is public only if that module is a package's `__init__`.
"""

import ast
import functools
import pathlib
import re
from collections.abc import Iterator

import griffe

PACKAGES = ("ddiloco", "launch", "experiments")
# For each module, what its names are: "value", "def(a, b=...)", or
# "class(a, b=...) Base OtherBase". Members of a class are named "Class.member".
Api = dict[str, dict[str, str]]

_VALUE = "value"
_RECORDS = ("typing.NamedTuple", "msgspec.Struct")  # fields are arguments
_Member = griffe.Object | griffe.Alias


def read(root: pathlib.Path) -> Api:
  """Returns the public names of the source tree at `root`."""
  api = {}
  for name, module in _modules(root).items():
    if all(map(_is_public, name.split("."))):
      members = _members(module, imported=module.is_init_module)
      api[name] = dict(sorted(_describe_all(members)))
  return api


def list_names(api: Api) -> set[str]:
  """Returns the dotted names of all modules and of their members."""
  members = {f"{module}.{name}" for module in api for name in api[module]}
  return api.keys() | members


def breaks(
  released: Api, root: pathlib.Path, *, tuple_lengths: bool = False
) -> Iterator[str]:
  """Names what the source tree at `root` no longer offers of a release.

  With `tuple_lengths`, a `NamedTuple` may not gain even an optional field.
  """
  modules = _modules(root)
  for module, names in released.items():
    if module not in modules:
      yield f"the module {module} was removed"
      continue
    # A name may move, as long as its old module imports it.
    members = _members(modules[module], imported=True)
    wanted = {name: members[name] for name in names if name in members}
    current = dict(_describe_all(wanted))
    for name, old in names.items():
      owner = name.rpartition(".")[0]
      if name in current:
        changes = list(_changes(old, current[name]))
        if tuple_lengths and not changes:
          changes += _find_added_fields(old, current[name])
        for change in changes:
          yield f"{module}.{name}: {change}"
      elif not owner or owner in current:
        yield f"{module}.{name} was removed"


class _Unpacking(griffe.Extension):
  """Shows griffe the names of `a, b = ...`, which it would leave out."""

  def on_module_node(self, *, node: ast.AST, **_: object) -> None:
    for child in ast.walk(node):
      match child:
        case ast.Assign(targets=[ast.Tuple(elts=names)]):
          kinds = ast.Name | ast.Attribute
          child.targets = [name for name in names if isinstance(name, kinds)]


def _modules(root: pathlib.Path) -> dict[str, griffe.Module]:
  paths = (x for name in PACKAGES for x in (root / name).rglob("*.py"))
  return _parse(root, frozenset((x, x.read_bytes()) for x in paths))


@functools.cache
def _parse(root: pathlib.Path, contents: object) -> dict[str, griffe.Module]:
  """Parses a tree, once for the same contents."""
  loader = griffe.GriffeLoader(extensions=griffe.load_extensions(_Unpacking))
  modules = {}
  for package in PACKAGES:
    # griffe's own search leaves out folders that have no __init__.py.
    for path in sorted((root / package).rglob("*.py"), key=_module_parts):
      parts = _module_parts(path.relative_to(root))
      parent = None
      for depth in range(1, len(parts) + 1):
        name = ".".join(parts[:depth])
        if name not in modules:
          modules[name] = griffe.visit(
            parts[depth - 1],
            path if depth == len(parts) else path.with_name("folder.py"),
            path.read_text("utf-8") if depth == len(parts) else "",
            extensions=loader.extensions,
            parent=parent,
            lines_collection=loader.lines_collection,
            modules_collection=loader.modules_collection,
          )
          owner = loader.modules_collection if parent is None else parent
          owner.set_member(parts[depth - 1], modules[name])
        parent = modules[name]
  for package in modules.keys() & PACKAGES:
    loader.expand_wildcards(modules[package], external=False)
    # This gives dataclasses their __init__.
    loader.extensions.call("on_package", pkg=modules[package], loader=loader)
  return modules


def _module_parts(path: pathlib.Path) -> tuple[str, ...]:
  return (
    path.parent if path.stem == "__init__" else path.with_suffix("")
  ).parts


def _is_public(name: str) -> bool:
  return not name.startswith("_") or name.endswith("__")


def _members(module: griffe.Module, *, imported: bool) -> dict[str, _Member]:
  """A module's own public members, and with `imported` the project's others."""
  members = {
    name: member
    for name, member in module.members.items()
    if not member.is_alias and not member.is_module
  }
  if imported:
    for name, path in _imports(module).items():
      if path.partition(".")[0] in PACKAGES and name not in members:
        if (member := _find(module, path)) is not None:
          members[name] = member
  machinery = ("__all__", "__dir__", "__getattr__")
  return {
    name: member
    for name, member in members.items()
    if _is_public(name) and name not in machinery
  }


def _imports(module: griffe.Module) -> dict[str, str]:
  """What a module imports, including what its `__getattr__` imports lazily."""
  imports = {
    name: member.target_path
    for name, member in module.members.items()
    if member.is_alias
  }
  if "__getattr__" in module.members:
    for node in ast.walk(ast.parse(module.filepath.read_text("utf-8"))):
      if isinstance(node, ast.ImportFrom) and not node.level:
        for x in node.names:
          imports.setdefault(x.asname or x.name, f"{node.module}.{x.name}")
  return imports


def _find(context: _Member, path: str) -> griffe.Object | None:
  """The object of the project that a dotted path leads to, if there is one."""
  try:
    found = context.modules_collection[path]
    return found.final_target if found.is_alias else found
  except (KeyError, griffe.AliasResolutionError, griffe.CyclicAliasError):
    return None


def _describe_all(members: dict[str, _Member]) -> Iterator[tuple[str, str]]:
  for name, member in members.items():
    member = _behind_alias(member)
    yield name, _describe(member)
    if member.is_class:
      inner = {
        f"{name}.{key}": value
        for key, value in member.all_members.items()
        if _is_public(key) and key not in ("__init__", "__post_init__")
      }
      yield from _describe_all(inner)


def _behind_alias(member: _Member) -> griffe.Object:
  """Follows inheritance, and assignments such as `old_name = new_name`."""
  member = member.final_target if member.is_alias else member
  if member.is_attribute and "instance-attribute" not in member.labels:
    if isinstance(member.value, griffe.ExprName | griffe.ExprAttribute):
      target = _find(member, member.value.canonical_path)
      if target is not None and (target.is_function or target.is_class):
        return target
  return member


def _describe(member: griffe.Object) -> str:
  if member.is_function:
    return f"def({_signature(member.parameters)})"
  if not member.is_class:
    return _VALUE
  ancestors = [member, *member.mro()]
  bases = {
    base.canonical_path
    for cls in ancestors
    for base in cls.bases
    if isinstance(base, griffe.Expr)
  }
  if bases.intersection(_RECORDS):
    fields = [
      field.name + ("" if field.value is None else "=...")
      for cls in reversed(ancestors)
      for field in cls.attributes.values()
      if not field.is_alias and field.annotation is not None
      if "property" not in field.labels
    ]
    arguments = ", ".join(fields)
  else:
    # From griffe 2.5 on, a class's `parameters` may be those of `__new__`.
    init = member.all_members.get("__init__")
    arguments = _signature(list(init.parameters)[1:]) if init else ""
  # Without their modules, since a base may move like any other name.
  names = {base.rpartition(".")[2] for base in bases}
  return " ".join([f"class({arguments})", *sorted(filter(_is_public, names))])


def _signature(parameters: griffe.Parameters | list[griffe.Parameter]) -> str:
  """Python's notation, without annotations and without values of defaults."""
  kinds, words = griffe.ParameterKind, []
  stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}
  for parameter in parameters:
    starred = any(word.startswith("*") for word in words)
    if parameter.kind is kinds.keyword_only and not starred:
      words.append("*")
    if parameter.kind in stars:
      words.append(stars[parameter.kind] + parameter.name)
    else:
      words.append(parameter.name + ("" if parameter.required else "=..."))
    if parameter.kind is kinds.positional_only:
      words = [word for word in words if word != "/"] + ["/"]
  return ", ".join(words)


def _changes(old: str, new: str) -> Iterator[str]:
  """How one description of a name is incompatible with an earlier one."""
  if old in (new, _VALUE):
    return
  (old_call, _, old_bases), (new_call, _, new_bases) = (
    description.partition(")") for description in (old, new)
  )
  if new == _VALUE or old.startswith("class") > new.startswith("class"):
    yield f"is no longer a {'class' if old.startswith('class') else 'function'}"
    return
  for base in sorted(set(old_bases.split()) - set(new_bases.split())):
    yield f"no longer derives from {base}"
  stubs = [
    griffe.visit(
      "stub", pathlib.Path("stub.py"), f"def f({call.partition('(')[2]}): ..."
    )
    for call in (old_call, new_call)
  ]
  for change in griffe.find_breaking_changes(*stubs):
    parameter = change.old_value or change.new_value
    yield f"{change.kind.value.lower()}: {parameter.name}"


def _find_added_fields(old: str, new: str) -> Iterator[str]:
  """Names the fields that a `NamedTuple` has gained at its end."""
  if "NamedTuple" in old.partition(")")[2].split():
    before, after = (
      re.findall(r"\w+", x.partition(")")[0]) for x in (old, new)
    )
    for field in after[len(before) :]:
      yield f"can no longer be unpacked, because it gained a field: {field}"

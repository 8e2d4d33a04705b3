"""The page of the Python API's names, from their signatures and docstrings."""

import inspect
import re
import textwrap
from collections.abc import Callable

import ddiloco
from ddiloco import configs, extensions
from docs._reference import markdown
from experiments import study

_INTRODUCTION = """\
# Signatures

`import ddiloco` offers the functions and classes below. They are typed, and
each is imported on first use, so the import itself does not load JAX.
[Python API](api.md) has examples and the errors. Other pages describe
[`Config`](config.md) and
[`Document`](../how-to/own-data.md#any-other-source)."""
_ELSEWHERE = "Config", "Document", "configs"
_SECTION = re.compile(r"(Args|Attributes|Raises|Returns):\n(.*)", re.DOTALL)


def make_page() -> str:
  """Returns the page, which has a section for each public name."""
  functions, classes = [], []
  for name in ddiloco.__all__:
    if name in _ELSEWHERE:
      continue
    value = getattr(ddiloco, name)
    if not inspect.isclass(value):
      functions += _describe_function(name, value)
    elif not issubclass(value, Exception):
      classes += _describe_class(value)
  for name, value in inspect.getmembers(configs, inspect.isfunction):
    if name in configs.__all__:
      functions += _describe_function(f"configs.{name}", value)
  blocks = [_INTRODUCTION, "## Functions", *functions, "## Classes", *classes]
  blocks += [
    "## Extensions",
    "These names are in `ddiloco.extensions`. See also the "
    "[examples](../how-to/extending.md).",
    _format_docstring(extensions),
  ]
  for name in extensions.__all__:
    blocks += _describe_class(getattr(extensions, name))
  blocks += [
    "## Studies",
    "A [study](../studies.md) imports this class from `experiments.study`.",
    *_describe_class(study.Study),
  ]
  return markdown.join_blocks(blocks)


def _describe_function(name: str, function: Callable[..., object]) -> list[str]:
  call = _format_call(name, function)
  return [f"### `{name}`", f"`{call}`", _format_docstring(function)]


def _describe_class(kind: type) -> list[str]:
  blocks = [f"### `{kind.__name__}`", _format_docstring(kind)]
  for name, member in vars(kind).items():
    if name.startswith("_") and name != "__call__":
      continue
    if inspect.isfunction(member):
      call = _format_call(name, member)
      blocks.append(f"**`{call}`**: {_format_docstring(member)}")
    elif isinstance(member, property):
      blocks.append(f"**`{name}`**: {_format_docstring(member)}")
  return blocks


def _format_call(name: str, function: Callable[..., object]) -> str:
  """Returns a signature without types, whose text differs between Pythons."""
  parameters = [
    parameter.replace(annotation=inspect.Parameter.empty)
    for parameter in inspect.signature(function).parameters.values()
    if parameter.name != "self"
  ]
  return f"{name}{inspect.Signature(parameters)}"


def _format_docstring(value: object) -> str:
  """Returns a docstring with its arguments, attributes and errors as lists."""
  blocks = []
  for paragraph in (inspect.getdoc(value) or "").split("\n\n"):
    if section := _SECTION.fullmatch(paragraph):
      body = textwrap.dedent(section[2])
      entries = re.sub(r"(?m)^([*\w]+):", r"- `\1`:", body)
      blocks += [f"{section[1]}:", markdown.escape(entries)]
    else:
      blocks.append(markdown.format_docstring(paragraph))
  return "\n\n".join(blocks)

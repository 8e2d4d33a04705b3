"""Removes the nulls with which Arrow gives all objects of a column one shape.

`datasets` keeps tables in Arrow, so a call to one tool gets the parameters of
all others, as nulls. They survive in every format that it writes, so padding is
recognised by a row's values and not by its file.

A null that was meant stays: in a row that shows no padding, in arguments that
are JSON text, and where the tool's schema allows null.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ddiloco.lm._hf.chat_fields import CALLS, VARIABLES

PADDED = "ddiloco_padded"  # marks a turn that had a null for its tool calls
# Keywords of JSON Schema for which null is a sensible value.
_MAY_BE_NULL = "default", "const", "example"


class Verbatim(dict[str, Any]):
  """An object that was stored as text, which nothing can have padded."""


def remove(turns: Sequence[dict[str, Any]]) -> None:
  """Removes the padding from a chat's tools, documents and calls."""
  is_padded = any([turn.pop(PADDED, False) for turn in turns])
  variables = turns[0].get(VARIABLES, {})
  for name in ("tools", "documents"):
    if any(key not in _MAY_BE_NULL for key in _find_nulls(variables.get(name))):
      variables[name], is_padded = _drop_nulls(variables[name]), True
  schemas = {
    _get_function(tool).get("name"): _get_parameters(_get_function(tool))
    for tool in variables.get("tools") or ()
    if isinstance(_get_function(tool).get("name"), str)
  }
  for turn in turns if is_padded else ():
    for i, call in enumerate(turn.get(CALLS, ())):
      turn[CALLS][i] = _clean_call(call, schemas)


def _clean_call(call: object, schemas: Mapping[Any, object]) -> object:
  name = _get_function(call).get("name")
  schema = schemas.get(name) if isinstance(name, str) else None
  function = {"properties": {"arguments": schema}}
  has_function = isinstance(call, dict) and "function" in call
  whole = {"properties": {"function": function}} if has_function else function
  return _drop_nulls(call, whole)


def _get_function(value: object) -> Mapping[str, object]:
  """OpenAI's format wraps a tool, and a call, in another object."""
  inner = value.get("function", value) if isinstance(value, dict) else None
  return inner if isinstance(inner, dict) else {}


def _get_parameters(function: Mapping[str, object]) -> object:
  return function.get("parameters") or function.get("input_schema") or function


def _find_nulls(value: object) -> Iterator[str]:
  """Yields the keys of all nulls, at any depth."""
  if isinstance(value, list):
    for entry in value:
      yield from _find_nulls(entry)
  elif isinstance(value, dict):
    for key, entry in value.items():
      yield from [key] if entry is None else _find_nulls(entry)


def _drop_nulls(value: object, schema: object = None) -> object:
  """Returns a value without the nulls that its JSON Schema does not allow."""
  if isinstance(value, list):
    return [_drop_nulls(entry, _get(schema, "items")) for entry in value]
  if not isinstance(value, dict) or isinstance(value, Verbatim):
    return value
  properties = _get(schema, "properties")
  return {
    key: _drop_nulls(entry, _get(properties, key))
    for key, entry in value.items()
    if entry is not None or _allows_null(_get(properties, key))
  }


def _allows_null(schema: object) -> bool:
  types, others = _get(schema, "type"), _get(schema, "anyOf")
  return (
    _get(schema, "nullable") is True
    or "null" in (types if isinstance(types, list) else [types])
    or (isinstance(others, list) and any(map(_allows_null, others)))
  )


def _get(schema: object, key: str) -> object:
  return schema.get(key) if isinstance(schema, dict) else None

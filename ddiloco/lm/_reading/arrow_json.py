"""Decodes the values of Arrow's JSON type, which pyarrow returns as text.

`datasets` gives that type to objects that differ in shape between rows.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

Decode = Callable[[object], object]
_EXTENSION = "arrow.json"


class _Type(Protocol):
  """A `pyarrow.DataType`."""

  num_fields: int

  def field(self, i: int, /) -> "Field": ...


class Field(Protocol):
  """A `pyarrow.Field`."""

  name: str
  type: _Type
  metadata: Mapping[bytes, bytes] | None


def find_decoder(fields: Iterable[Field]) -> Decode | None:
  """Returns what decodes an object with these fields; None if none needs it."""
  decoders = {x.name: decode for x in fields if (decode := _find_for_field(x))}

  def decode_object(value: object) -> object:
    if not isinstance(value, dict):
      return value
    return value | {k: f(value[k]) for k, f in decoders.items() if k in value}

  return decode_object if decoders else None


def _find_for_field(field: Field) -> Decode | None:
  kind = field.type
  # Releases of pyarrow without this type leave its name in the metadata.
  stored = (field.metadata or {}).get(b"ARROW:extension:name", b"").decode()
  if getattr(kind, "extension_name", stored) == _EXTENSION:
    return _decode_text
  if not hasattr(kind, "value_field"):
    return find_decoder(map(kind.field, range(kind.num_fields)))
  if (decode := _find_for_field(kind.value_field)) is None:
    return None
  return lambda value: [*map(decode, value)] if type(value) is list else value


def _decode_text(value: object) -> object:
  try:
    return json.loads(value) if isinstance(value, str) else value
  except (ValueError, RecursionError):
    return value  # Arrow does not check it.

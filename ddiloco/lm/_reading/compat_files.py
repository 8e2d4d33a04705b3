"""Reads users' files as the releases of formats 4 and 9 did.

A run that began then must keep its documents and their order, so the behaviour
of this module must not change. It ignores splits, deeper folders and most
extensions, and it reads values that are not strings as Python prints them.
"""

import glob
import json
import pathlib
import re
from collections.abc import Iterator
from typing import Any

from ddiloco.config import ConfigError, DataConfig
from ddiloco.lm._reading import rows, streams
from ddiloco.lm._reading.fields import Content
from ddiloco.lm._reading.units import FoundDocument

PATTERNS = {
  "text": ("*.txt",),
  "rows": ("*.jsonl", "*.parquet"),
  "array_record": ("*.array_record",),
}


def files(data: DataConfig) -> list[pathlib.Path]:
  """The files with the documents, in their order; raises `ConfigError`."""
  folder, patterns = pathlib.Path(data.path), PATTERNS[data.source]
  if folder.is_dir():
    paths = sorted(x for pattern in patterns for x in folder.glob(pattern))
    paths = paths or sorted(x for p in patterns for x in folder.glob(f"*/{p}"))
  else:
    named = sorted(map(pathlib.Path, glob.glob(data.path, recursive=True)))
    paths = [path for path in named if any(map(path.match, patterns))]
  if not paths:
    raise ConfigError(
      f"data.path = {data.path!r} holds no {' or '.join(patterns)} files. Put "
      "the files that the run began with there."
    )
  return paths


def root(data: DataConfig) -> pathlib.Path:
  """The folder that `data.path` names, or the plain start of its pattern."""
  if pathlib.Path(data.path).is_dir():
    return pathlib.Path(data.path)
  plain = pathlib.Path(re.sub(r"[^/]*[*?[].*", "", data.path))
  return plain.parent if plain.is_file() else plain


def read(path: str, data: DataConfig) -> Iterator[FoundDocument]:
  """The documents of a text file, a file of rows or a library's data set."""
  try:
    if data.source == "text":
      yield FoundDocument(path, Content(pathlib.Path(path).read_bytes()))
      return
    for number, row in enumerate(_rows(path, data.fields)):
      *prompt, text = (_utf8(row[name]) for name in data.fields)
      yield FoundDocument(
        f"row {number} of {path}", Content(text, b"".join(prompt))
      )
  except streams.BadFile as error:
    raise ConfigError(f"{path} {error}") from error
  except (KeyError, TypeError, ValueError, OSError, RecursionError) as error:
    raise ConfigError(
      f"{path} cannot be read as it was when the run began: {error!r}. Restore "
      "the file."
    ) from error


def _rows(path: str, fields: tuple[str, ...]) -> Iterator[Any]:
  if path.startswith(("hf:", "tfds:")):
    library, _, name = path.partition(":")
    yield from (row for _, row in rows.library_rows(library, name))
  elif path.endswith(".parquet"):
    with streams.pyarrow("parquet").ParquetFile(path) as table:
      for batch in table.iter_batches(columns=list(fields)):
        yield from batch.to_pylist()
  else:
    with open(path, encoding="utf-8") as file:
      yield from map(json.loads, file)


def _utf8(value: object) -> bytes:
  if isinstance(value, bytes):
    return value
  return b"" if value is None else str(value).encode()

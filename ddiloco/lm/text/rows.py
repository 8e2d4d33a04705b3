"""Streams the rows of JSON, CSV, TSV, Parquet and Arrow files.

Each row comes with its number: its first line in a text format, and its index
in the others.

JSON and CSV are read by the standard library. Unlike pyarrow, it reports true
lines, accepts rows of differing types and needs no extra.

`datasets` gives Arrow's JSON type to objects that differ in shape between rows.
pyarrow returns such values as text, so they are decoded here.

The quotation marks of a TSV file may enclose cells or be text. Spreadsheets and
pandas quote cells as in CSV. Most other programs write each row on one line, as
it is. Nothing in a file says which kind it is, so the whole file is examined.
It is refused if both readings explain it, or neither does.

Backslashes are always text. A file is refused if they seem to escape quotation
marks.

A name that ends in `.quoted.tsv` or `.unquoted.tsv` settles the quoting, and
saves the pass over the file.

A TSV file may quote its cells or not. If that is in doubt, the file is refused
until its name ends in `.quoted.tsv` or `.unquoted.tsv`.
"""

import csv
import dataclasses
import functools
import importlib
import io
import itertools
import json
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import IO, Any, NamedTuple, Protocol

from ddiloco.lm.text import streams
from ddiloco.lm.text.fields import Fields, folded, may_hold_chat, missing
from ddiloco.lm.text.listing import File
from ddiloco.lm.text.streams import BadFile, BadRow, ByteRange, Text

Decode = Callable[[object], object]
_EXTENSION = "arrow.json"


class _Type(Protocol):
  """A `pyarrow.DataType`."""

  num_fields: int

  def field(self, i: int, /) -> Field: ...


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
  except ValueError, RecursionError:
    return value  # Arrow does not check it.


_ESCAPED_CELL = re.compile(r'"(?:[^"\\]|\\.)*+"\s*')
_DOUBTFUL = (
  "can be read in two ways. If the quotation marks enclose cells, as in a file "
  "of a spreadsheet or of pandas, end the file's name in .quoted.tsv. If they "
  "are part of the text, end it in .unquoted.tsv."
)
_ESCAPED = (
  "seems to escape quotation marks with backslashes, which are read as text. "
  "Save the file with doubled quotation marks, or as JSON lines. If they are "
  "part of the text, end the file's name in .unquoted.tsv."
)


@dataclasses.dataclass
class _Evidence:
  """Counts of the rows that result if cells are taken to be quoted."""

  broken: int = 0  # Their quotes are unbalanced, or they have too many cells.
  joined: int = 0  # They join lines that are complete rows.
  bare: int = 0  # They have a quotation mark outside of a quoted cell.
  needed: int = 0  # Their lines would not be rows without the quoting.
  doubled: int = 0  # They have doubled quotation marks in a quoted cell.
  has_quoted_header: bool = False
  first_line: int = 0  # of those that differ between the two readings

  def is_quoted(self) -> bool | None:
    """The reading that explains the file; None if that is in doubt."""
    if self.has_quoted_header and not self.broken:
      return True
    if self.needed > self.broken + self.joined:
      return None if self.joined else True
    has_quoting = self.needed or self.doubled or self.has_quoted_header
    if self.broken or self.bare:  # No program that quotes writes such rows.
      return None if has_quoting else False
    if self.joined or (self.first_line and not self.doubled):
      return None
    return True


def read_name(name: str) -> bool | None:
  """Whether cells are quoted, if a name such as a.unquoted.tsv says so."""
  words = posixpath.basename(name).casefold().split(".")[1:]
  if "quoted" in words or "unquoted" in words:
    return "quoted" in words
  return None


def examine_quoting(
  lines: Iterable[tuple[int, str]], delimiter: str, width: int
) -> bool:
  """Whether a table's lines, from its header on, quote cells; or `BadRow`."""
  evidence, rest = _Evidence(), iter(lines)
  for index, (number, line) in enumerate(rest):
    if '"' not in line:
      continue
    if any(map(_is_escaped, line.split(delimiter))):
      raise streams.BadRow(number, _ESCAPED)
    used = [line]
    cells = _read_row(used, rest, delimiter)
    if cells is None or _count_cells(cells) > width:
      evidence.broken += 1
    elif not (line.startswith('"') or f'{delimiter}"' in line):
      evidence.bare += 1
      continue
    elif index:
      _weigh(evidence, used, cells, delimiter, width)
    else:
      evidence.has_quoted_header = True
    evidence.first_line = evidence.first_line or number
  if (is_quoted := evidence.is_quoted()) is None:
    raise streams.BadRow(evidence.first_line, _DOUBTFUL)
  return is_quoted


def _is_escaped(cell: str) -> bool:
  return '\\"' in cell and bool(_ESCAPED_CELL.fullmatch(cell))


def _read_row(
  used: list[str], rest: Iterator[tuple[int, str]], delimiter: str
) -> list[str] | None:
  """The quoted row that begins with `used`, which gets its further lines."""

  def read_lines() -> Iterator[str]:
    size = len(used[0])
    yield used[0]
    for _, line in rest:
      used.append(line)
      if (size := size + len(line)) > streams.LINE_CHARACTERS_MAX:
        return
      yield line

  try:
    return next(csv.reader(read_lines(), delimiter=delimiter, strict=True))
  except csv.Error:
    return None


def _count_cells(cells: list[str]) -> int:
  """The number of cells up to the last one that is not blank."""
  return max((i for i, x in enumerate(cells, 1) if x.strip()), default=0)


def _weigh(
  evidence: _Evidence,
  lines: list[str],
  cells: list[str],
  delimiter: str,
  width: int,
) -> None:
  """Counts a row that has a quoted cell."""
  text, plain = "".join(lines), [line.split(delimiter) for line in lines]
  doubled = [x.replace('"', '""') for x in cells if '"' in x]
  has_doubled = any(f'"{cell}"' in text for cell in doubled)
  complete = sum(len(row) >= width for row in plain)
  is_wide = any(_count_cells(row) > width for row in plain)
  if is_wide or (width == 1 and "\t" in text):
    evidence.needed += 1
  elif complete > 1 and (width > 1 or not has_doubled):
    evidence.joined += 1
  elif len(lines) > 1 and width > 1:
    evidence.needed += 1
  elif has_doubled:
    evidence.doubled += 1
  elif doubled:
    evidence.bare += 1


Rows = Iterator[tuple[int, object]]
NESTING_MAX = 200  # levels of arrays and objects in a row
_BLANK = " \t\r\n\ufeff\x1a"  # Concatenated files have BOMs in the middle.
_NOT_BLANK = re.compile(f"[^{_BLANK}]")
_DECODER = json.JSONDecoder()
_LINE_DECODER = json.JSONDecoder(strict=False)  # allows tabs in strings
_TITLE_LINES_MAX = 20  # above the header of a table
_BATCH_ROWS = 256


class NoField(BadRow):
  """A row or a header lacks a field."""


# --- JSON ---------------------------------------------------------------------


def is_json_lines(head: str) -> bool:
  """Whether a file that starts like this has one JSON value on each line."""
  line, newline, _ = head.lstrip(_BLANK).partition("\n")
  if line.startswith("["):
    return False
  try:
    if newline:
      _LINE_DECODER.decode(line)
  except ValueError, RecursionError:
    return False
  return True


def json_rows(text: Text) -> Rows:
  """The rows of JSON lines, of an array, or of objects of several lines."""
  if not is_json_lines(text.head):
    yield from _Values(text.stream).rows()
    return
  for number, line in streams.lines(text.stream):
    if line.strip(_BLANK):
      yield number, parse_json(line, number)


def parse_json(text: str, number: int) -> object:
  """The one value that a line or a record holds; raises `BadRow`."""
  bare = text.strip(_BLANK)
  try:
    row = _LINE_DECODER.decode(bare)
  except RecursionError:
    raise _too_deep(number) from None
  except ValueError as error:
    indent = len(text) - len(text.lstrip(_BLANK))
    column = indent + getattr(error, "pos", 0) + 1
    raise _invalid(number, column, error) from None
  if bare.count("[") + bare.count("{") > NESTING_MAX:
    _check_nesting(row, number)
  return row


def _invalid(line: int, column: int, error: Exception | str) -> BadRow:
  reason = re.sub(r"( starting)? at$", "", str(getattr(error, "msg", error)))
  return BadRow(
    line,
    f"is not valid JSON: {reason} at column {column}. Correct or remove the "
    "row.",
  )


def _too_deep(line: int) -> BadRow:
  return BadRow(
    line,
    f"is nested more deeply than the limit of {NESTING_MAX} levels. Flatten or "
    "remove the row.",
  )


def _check_nesting(row: object, line: int) -> None:
  level = [row]
  for _ in range(NESTING_MAX + 1):
    nested = [x for x in level if isinstance(x, dict | list)]
    if not nested:
      return
    level = [y for x in nested for y in (x.values() if type(x) is dict else x)]
  raise _too_deep(line)


class _Values:
  """Gives the standard decoder one value of a stream at a time."""

  def __init__(self, stream: IO[str]) -> None:
    self._stream, self._buffer, self._at = stream, "", 0
    self._line = 1  # of the position `_at`
    self._column = 0  # characters of the buffer's first line that were dropped

  def rows(self) -> Rows:
    """Top-level values, and the elements of those that are arrays."""
    while first := self._peek():
      if first != "[":
        yield self._value()
        continue
      self._advance(self._at + 1)
      while self._peek() != "]":
        yield self._value()
        if self._peek() == ",":
          self._advance(self._at + 1)
        elif self._peek() != "]":
          raise self._error(self._at, "Expecting ',' or ']'")
      self._advance(self._at + 1)

  def _peek(self) -> str:
    """Skips white space and returns the next character, if there is one."""
    while not (found := _NOT_BLANK.search(self._buffer, self._at)):
      self._advance(len(self._buffer))
      if not self._fill():
        return ""
    self._advance(found.start())
    return found[0]

  def _advance(self, to: int) -> None:
    self._line += self._buffer.count("\n", self._at, to)
    self._at = to

  def _fill(self) -> bool:
    """Drops what is used up, and at least doubles the rest."""
    rest = self._buffer[self._at :]
    if len(rest) > streams.LINE_CHARACTERS_MAX:
      raise streams.too_long(self._line)
    room = streams.LINE_CHARACTERS_MAX + 1 - len(rest)
    more = self._stream.read(min(max(len(rest), streams.BLOCK), room))
    if more:
      self._column = self._column_of(self._at) - 1
      self._buffer, self._at = rest + more, 0
      streams.utf8(self._buffer, self._line)
    return bool(more)

  def _value(self) -> tuple[int, object]:
    while True:
      try:
        value, end = _DECODER.raw_decode(self._buffer, self._at)
        # A number at the end of the buffer may go on.
        if end < len(self._buffer) or not self._fill():
          break
      except RecursionError:
        raise _too_deep(self._line) from None
      except json.JSONDecodeError as error:
        near_end = error.pos > len(self._buffer) - 16
        may_go_on = near_end or error.msg.startswith("Unterminated string")
        if not (may_go_on and self._fill()):
          raise self._error(error.pos, error) from None
      except ValueError as error:  # a number with too many digits
        raise self._error(self._at, error) from None
    line = self._line
    _check_nesting(value, line)
    self._advance(end)
    return line, value

  def _column_of(self, position: int) -> int:
    start = self._buffer.rfind("\n", 0, position) + 1
    return position - start + 1 + (0 if start else self._column)

  def _error(self, position: int, error: Exception | str) -> BadRow:
    line = self._line + self._buffer.count("\n", self._at, position)
    return _invalid(line, self._column_of(position), error)


def unwrapped(rows: Rows, fields: Fields) -> Rows:
  """Replaces a file's only object, as in {"data": [...]}, by its rows."""
  first = list(itertools.islice(rows, 2))
  if len(first) == 1 and isinstance(wrapper := first[0][1], dict):
    lists = [x for x in wrapper.values() if x and isinstance(x, list)]
    if len(lists) == 1 and isinstance(lists[0][0], dict):
      if fields.lacks(wrapper) and not fields.lacks(lists[0][0]):
        first = [(first[0][0], row) for row in lists[0]]
  yield from first
  yield from rows


# --- CSV and TSV --------------------------------------------------------------


class _Header(NamedTuple):
  line: int
  delimiter: str
  names: list[str]


def has_quoting(file: File, fields: Fields) -> bool:
  """Whether a table quotes its cells. This may read all of a TSV file."""
  if file.format != "tsv":
    return True
  if (named := read_name(file.name)) is not None:
    return named
  with streams.open_text(file, ByteRange(), lambda _: False) as text:
    if not text.head.strip(_BLANK):
      return True
    header = _header(text.head, fields, is_tsv=True)
    lines = itertools.islice(streams.lines(text.stream), header.line - 1, None)
    return examine_quoting(lines, header.delimiter, len(header.names))


def table_rows(
  text: Text, fields: Fields, is_tsv: bool, is_quoted: bool
) -> Rows:
  """The rows of a table. Its header decides the delimiter."""
  if not text.head.strip(_BLANK):
    return
  header = _header(text.head, fields, is_tsv)
  width, start, size = len(header.names), header.line + 1, 0

  def lines() -> Iterator[str]:
    nonlocal size
    for number, line in streams.lines(text.stream):
      if number > header.line:
        size += len(line)
        if size > streams.LINE_CHARACTERS_MAX + 2:
          raise streams.too_long(start)
        yield line

  reader = csv.reader(
    lines(),
    delimiter=header.delimiter,
    quotechar='"' if is_quoted else None,
    strict=True,
  )
  try:
    for cells in reader:
      if any(cell.strip() for cell in cells[width:]):
        raise BadRow(
          start,
          f"has {len(cells)} cells, but the header has {width}. Put quotes "
          f"around cells that contain {header.delimiter!r}.",
        )
      if any(cell.strip(_BLANK) for cell in cells) and cells != header.names:
        yield start, dict(itertools.zip_longest(header.names, cells[:width]))
      start, size = header.line + reader.line_num + 1, 0
  except csv.Error as error:
    raise BadRow(
      start,
      f"starts a row with unbalanced quotes: {error}. Put quotes around the "
      "cell, and double those inside it."
      + " If no cell is quoted, end the file's name in .unquoted.tsv."
      * is_tsv,
    ) from None


def _header(head: str, fields: Fields, is_tsv: bool) -> _Header:
  """The first line that has all fields. Titles and `sep=;` may precede it."""
  # The limit is global, and by default only 128 KiB.
  csv.field_size_limit(max(csv.field_size_limit(), 2**31 - 1))
  lines = itertools.islice(io.StringIO(head, newline=""), _TITLE_LINES_MAX + 1)
  candidates = [
    _Header(number, delimiter, next(csv.reader([line], delimiter=delimiter)))
    for number, line in enumerate(lines, 1)
    for delimiter in ("\t,;|" if is_tsv else ",;\t|")
  ]
  # Of each line, first the reading with the most columns.
  candidates.sort(key=lambda header: (header.line, -len(header.names)))
  for wanted, header in itertools.product(fields.list_headers(), candidates):
    bare = [name.strip().strip('"') for name in header.names]
    if wanted <= set(map(folded, bare)) and _follows_titles(header, candidates):
      for name in bare:
        if folded(name) in wanted and bare.count(name) > 1:
          raise BadRow(header.line, f"has two columns {name!r}. Rename one.")
      # With one column, spreadsheets quote only their own delimiter.
      delimiter = header.delimiter if len(bare) > 1 else "\x1f"
      return _Header(header.line, delimiter, bare)
  header = next((x for x in candidates if len(x.names) > 1), candidates[0])
  streams.utf8("".join(header.names), header.line)
  row = dict.fromkeys(header.names)
  lacking = [x for x in fields.names if folded(x) not in map(folded, row)]
  absent = (lacking or fields.names)[0]
  raise NoField(header.line, str(missing(absent, row)))


def _follows_titles(header: _Header, lines: list[_Header]) -> bool:
  """Whether no line above is as wide, so that this cannot be a row of data."""

  def width(line: _Header) -> int:
    return sum(bool(name.strip()) for name in line.names)

  return all(
    width(line) < max(width(header), 2)
    for line in lines
    if line.line < header.line and line.delimiter == header.delimiter
  )


# --- Parquet and Arrow --------------------------------------------------------


def parquet_rows(file: File, span: ByteRange, fields: Fields) -> Rows:
  """The rows of the row groups that are a range's share of a file."""
  parquet = streams.pyarrow("parquet")
  with file.store.open(file.entry.path) as raw:
    streams.refuse_pointer(raw.read(64))
    table = parquet.ParquetFile(raw, buffer_size=8 << 20, pre_buffer=False)
    schema, number = table.schema_arrow, 0
    for group in range(table.num_row_groups):
      offset = file.entry.size * group // table.num_row_groups
      if span.start <= offset and (span.stop is None or offset < span.stop):
        read = functools.partial(
          table.iter_batches, _BATCH_ROWS, [group], use_threads=False
        )
        yield from enumerate(_batch_rows([read], schema, fields), number)
      number += table.metadata.row_group(group).num_rows


def arrow_rows(file: File, fields: Fields) -> Rows:
  """The rows of an Arrow file, such as `datasets` saves."""
  ipc = streams.pyarrow("ipc")
  with file.store.open(file.entry.path) as raw:
    head = raw.read(64)
    streams.refuse_pointer(head)
    raw.seek(0)
    if head.startswith(b"ARROW1"):
      reader = ipc.open_file(raw)
      batches = map(reader.get_batch, range(reader.num_record_batches))
    else:
      batches = reader = ipc.open_stream(raw)
    readers = (functools.partial(_select, batch) for batch in batches)
    yield from enumerate(_batch_rows(readers, reader.schema, fields))


def _select(batch: Any, columns: list[str]) -> list[Any]:
  return [batch.select(columns)]


def _batch_rows(
  readers: Iterable[Callable[[list[str]], Iterable[Any]]],
  schema: Any,
  fields: Fields,
) -> Iterator[object]:
  """Rows of record batches. Each reader gives some, with the named columns."""
  is_struct = streams.pyarrow("types").is_struct
  blank = {
    x.name: dict.fromkeys(x.type.names) if is_struct(x.type) else None
    for x in schema
  }
  if fields.lacks(blank):
    yield blank  # The error then lists all columns, not only those read.
  wanted = fields.columns(schema.names)
  further = fields.chat_columns(schema.names)
  # Any of these may be a mask of token IDs.
  numbers = [x.name for x in schema if _is_list_of_numbers(x.type)]
  further += [x for x in numbers if x not in wanted + further]
  clean = find_decoder(schema) or (lambda row: row)
  for read in readers:
    for number, row in enumerate(_convert(read(wanted), clean)):
      # Images are large, so they are read only if there are chats or IDs.
      if further and may_hold_chat(row):
        yield from itertools.islice(
          _convert(read(wanted + further), clean), number, None
        )
        break
      yield row


def _is_list_of_numbers(kind: Any) -> bool:
  is_primitive = streams.pyarrow("types").is_primitive
  return hasattr(kind, "value_field") and is_primitive(kind.value_field.type)


def _convert(
  batches: Iterable[Any], clean: Callable[[Any], Any]
) -> Iterator[dict[str, object]]:
  for batch in batches:
    for start in range(0, len(batch), _BATCH_ROWS):
      rows = batch.slice(start, _BATCH_ROWS).to_pylist()
      yield from map(clean, rows)


def library_rows(library: str, name: str) -> Rows:
  """The split "train" of a data set of Hugging Face or of TFDS."""
  try:
    if library == "hf":
      datasets = importlib.import_module("datasets")
      rows = datasets.load_dataset(
        *name.split(":"), split="train", streaming=True
      )
    else:
      tfds = importlib.import_module("tensorflow_datasets")
      rows = tfds.data_source(name, split="train")
    yield from enumerate(rows)
  except ModuleNotFoundError as error:
    raise BadFile(
      f"cannot be read: {error}. Run: pip install {error.name}"
    ) from error
  except Exception as error:  # they have many kinds of their own
    reason = str(error).partition("\n")[0]
    raise BadFile(f"cannot be read: {reason}") from error

"""The released formats of a stored run, and how to read the earlier ones.

Nothing is ever migrated. Every record names its format in its first line and is
converted when it is read, so one exchange may hold records of several formats.

To change what is stored: raise `WIRE_FORMAT`, add the new format to `RELEASES`,
add a conversion from the format before it to `_CONVERSIONS`, allow that format
in `messages.StoredAs`, and add a stored run to tests/formats/stored/. The tests
fail until all of that is done.

Metadata, such as a commit or a heartbeat, is stored as a record. A record is
one header line followed by JSON with sorted keys. The line gives the size of
the JSON, and the SHA-256 of the format number, a newline and the JSON (before
format 11, of the JSON alone):

  ddiloco <format> <kind> <bytes> <sha256>

Arrays are raw little-endian bytes, whose size and XXH3-128 checksum are in a
record. Nothing is pickled. `messages` defines the fields of the main records.

Sizes are checked against these limits before anything is decoded:

- a request to change settings: 16 KiB.
- a heartbeat or a lease: 64 KiB.
- the record of an update, or of a learner in a snapshot: 1 MiB.
- any other record: 64 MiB.
- an update's outer gradients: 16 GiB; the size must be exactly that of the
  round's stored payloads (see `algo.payload_bytes`), with or without their
  gradient sizes.

The releases 0.1.0 to 0.10.0 are these commits, in order: 3508e21, 8e0dafd,
3b38fda, 4526cd51, 779dc06c, 1196600e, 8cafb77c, 41cf2259, 76cd4a40 and
0f24e07d. Release 0.2.0 reports its version as 0.1.0.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from ddiloco.config.types import WIRE_FORMAT
from ddiloco.protocol import old_formats

# The first release that wrote each format.
RELEASES: Mapping[int, str] = {
  4: "0.1.0",
  9: "0.2.0",
  10: "0.3.0",
  11: "0.4.0",
  12: "0.5.0",
  13: "0.6.0",
  14: "0.7.0",
  15: "0.8.0",
  16: "0.9.0",
  17: "0.10.0",
  18: "0.11.0",
}

Json = Any  # what `json.loads` returns


class _Conversion(NamedTuple):
  """Converts between a format and the next one in `RELEASES`."""

  # Takes a record's kind and its JSON value, and returns the next format's.
  upgraded: Callable[[str, Json], Json]
  # The inverse for commits, which are named by the digest of their bytes.
  downgraded_commit: Callable[[Json], Json]


def _make_marking(number: int) -> _Conversion:
  """Returns the conversion that only notes a record's format.

  It is enough if the next format only adds records, and config keys and fields
  that have defaults.
  """
  return _Conversion(
    functools.partial(old_formats.mark_format, number),
    functools.partial(old_formats.unmark_commit, number),
  )


_CONVERSIONS: Mapping[int, _Conversion] = {
  4: _Conversion(
    old_formats.upgraded_from_format4, old_formats.commit_as_format4
  ),
  9: _Conversion(
    old_formats.upgraded_from_format9, old_formats.commit_as_format9
  ),
  **{number: _make_marking(number) for number in range(10, 18)},
}


def upgraded(stored_format: int, kind: str, value: Json) -> Json:
  """Converts the JSON value of an earlier record to the current format.

  Raises:
    ValueError: the value does not have the shape of such a record.
  """
  try:
    for number in _formats_since(stored_format):
      value = _CONVERSIONS[number].upgraded(kind, value)
  except (AttributeError, LookupError, TypeError) as error:
    raise ValueError(f"no record of format {stored_format}: {error}") from error
  return value


def downgraded_commit(stored_format: int, value: Json) -> Json:
  """Converts a commit's JSON value back to the format it was stored in."""
  for number in reversed(_formats_since(stored_format)):
    value = _CONVERSIONS[number].downgraded_commit(value)
  return value


def _formats_since(first: int) -> list[int]:
  return [number for number in RELEASES if first <= number < WIRE_FORMAT]


def keeps_by_copies(number: int) -> bool:
  """Whether `sync.keep_progress` made learners blend versions with copies."""
  return number < 13


def has_data_record(number: int) -> bool:
  """Whether a run that began in this format has recorded what it trains on."""
  return number >= 10


def logs_transfers(number: int) -> bool:
  """Whether event logs have the bytes of transfers and the refused updates."""
  return number > 4


def has_first_part(number: int | None) -> bool:
  """Whether an update's first part follows its header in the same object."""
  return number != 4


def described(number: int) -> str:
  """Names a format and, if it is known, its release."""
  release = f" (ddiloco {RELEASES[number]})" if number in RELEASES else ""
  return f"format {number}{release}"

"""A change of the stored format needs a number, a conversion and a run."""

import hashlib
import json
import typing

import pytest

import ddiloco
from ddiloco.config.types import WIRE_FORMAT
from ddiloco.protocol import formats, tape
from ddiloco.protocol.messages import StoredAs
from tests.formats import make, runs

ADVICE = (
  "The stored format has changed. Follow the steps at the top of "
  "ddiloco/protocol/formats.py, then run "
  "`python -m tests.formats.make`."
)


def test_every_format_has_a_release_a_conversion_and_a_stored_run():
  *earlier, current = formats.RELEASES
  assert current == WIRE_FORMAT, ADVICE
  assert list(formats._CONVERSIONS) == earlier, ADVICE
  assert list(runs.EXPECTED) == [*earlier, current], ADVICE
  allowed = typing.get_args(typing.get_type_hints(StoredAs)["format"])
  assert list(allowed) == earlier, ADVICE
  assert earlier[:10] == [4, 9, 10, 11, 12, 13, 14, 15, 16, 17]


def test_releases_of_different_formats_have_different_versions():
  versions = [tuple(map(int, x.split("."))) for x in formats.RELEASES.values()]
  assert versions == sorted(set(versions))
  assert tuple(map(int, ddiloco.__version__.split("."))) >= versions[-1]


def test_the_records_are_those_of_the_current_format():
  stored = json.loads((runs.FOLDER / f"format{WIRE_FORMAT}.json").read_text())
  assert make.records() == stored, ADVICE


def test_a_new_field_is_noticed(monkeypatch):
  before = make.records()
  monkeypatch.setitem(tape.Header.__annotations__, "new", int)
  assert make.records() != before


def test_tapes_are_encoded_as_in_the_stored_run(tmp_path):
  objects = runs.unpack(WIRE_FORMAT, tmp_path).objects()
  head = b"ddiloco %d tape " % WIRE_FORMAT
  segments = [data for data in objects.values() if data.startswith(head)]
  assert segments
  for data in segments:
    assert tape.encode_segment(tape.decode_segment(data)) == data, ADVICE


@pytest.mark.parametrize("number", runs.EXPECTED)
def test_a_stored_run_never_changes(number):
  data = (runs.FOLDER / f"format{number}.tar.gz").read_bytes()
  assert hashlib.sha256(data).hexdigest() == runs.EXPECTED[number]["sha256"]

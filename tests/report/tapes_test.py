"""Tapes are read as far as they can be, and reports say how far."""

import re

import pytest

from ddiloco.protocol import tape, wire
from ddiloco.report.tapes import TapeReader, find_lives
from tests.report.history import History


def make():
  """Four segments of two records."""
  history = History()
  tape_ = history.learner(1, life=2, at=3).join(4).steps_at(*range(5, 12))
  tape_.write(segments=4)
  return history, tape_


def read(history):
  """The header, the records and the warnings of the only tape there is."""
  warnings = []
  (life,) = find_lives(history)
  reader = TapeReader(history, life, warnings)
  records = None if reader.header is None else list(reader.records())
  return reader.header, records, warnings


def test_finds_lives_in_order_and_nothing_else():
  history = History()
  for learner, life in ((10, 1), (2, 2), (2, 1)):
    history.learner(learner, life).join(0).write()
  history.syncer().open(0, history.make_commit(0)).write()
  for key in ("tape/x.1/000000000", "tape/learner-1.1/0", "tape/note"):
    history.objects[key] = b"?"
  found = [(life.learner, life.incarnation) for life in find_lives(history)]
  assert found == [(None, 1), (2, 1), (2, 2), (10, 1)]


def damaged(tape_, number):
  data = bytearray(tape_.history.objects[tape_.key(number)])
  data[-3] ^= 1
  return bytes(data)


def other(tape_, number):
  """A valid segment of the right place that does not follow."""
  records = [r._replace(index=9) for r in tape_.records[:1]]
  segment = tape.Segment(tape_.actor, tape_.life, number, None, records)
  return tape.encode_segment(segment)


def foreign(tape_, number):
  segment = tape.Segment(tape_.actor, tape_.life, number + 1, None, ())
  return tape.encode_segment(segment)


@pytest.mark.parametrize(
  "break_it, why",
  [
    (lambda t, n: None, "is missing; read up to there"),
    (damaged, "is damaged: tape: checksum differs; read up to there"),
    (lambda t, n: damaged(t, n)[:40], "is damaged"),
    (other, "(holds record 9 where|has no header)"),
    (foreign, "is segment"),
    (lambda t, n: wire.frame("tape", {"actor": 3}), "is damaged"),
  ],
)
@pytest.mark.parametrize("number", [0, 1, 2])
def test_reads_up_to_the_damage(break_it, why, number):
  """Without its first segment a tape has no header, and is left out."""
  history, tape_ = make()
  key = tape_.key(number)
  if (broken := break_it(tape_, number)) is None:
    del history.objects[key]
  else:
    history.objects[key] = broken
  _, records, (warning,) = read(history)
  assert records == (tape_.records[: 2 * number] if number else None)
  assert re.match(
    f"event log of learner-1, start 2: segment {number} {why}", warning
  )

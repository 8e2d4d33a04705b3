"""Reads the part of each event log that a window of rounds needs.

Rounds never decrease along an event log, so the place of a round is found by
bisection: first among the packs, then among the segments that are in none.
"""

import bisect
import itertools
from collections.abc import Iterator
from typing import NamedTuple

from ddiloco.protocol import learner_types as lt
from ddiloco.protocol import syncer_types as sy
from ddiloco.protocol import tape
from ddiloco.protocol._log_records.totals import round_of
from ddiloco.protocol.rules import Stop
from ddiloco.report._log_files import stored_logs
from ddiloco.report._log_files.stored_logs import Position
from ddiloco.report.tapes import ReopenedTape, TapeReader

_OPENING_STEPS = 8  # enough for a median, which tells the time of compiling
_OPENING_RECORDS_MAX = 5000
_PATIENCE = 16  # leads, in steps, for which an overdue apply is waited for


class Ending(NamedTuple):
  """How an event log ends."""

  now_ns: int
  stopped: str
  round: int | None  # None: its last segment does not tell


class Excerpt(ReopenedTape):
  """An event log whose `records` are those from `start` until round `until`.

  Of an incarnation that lies outside of the window only the opening is read:
  with its `ending`, that tells when the incarnation was at work.
  """

  def __init__(self, reader: TapeReader):
    super().__init__(reader)
    self.start, self.cut = Position(), False
    self._last: int | None = None
    self._lead = self._fragments = 0
    self._opening: list[tape.Record] | None = None
    self._outside = False
    self.ending = self._ending()

  def aim(
    self, first: int, last: int | None, lead: int, fragments: int
  ) -> None:
    """Finds where to read for these rounds, and `lead` more on either side."""
    self._last, self._lead, self._fragments = last, lead, fragments
    self.start, self.cut = Position(), False
    opening = self._first.records[:1]
    began = (round_of(opening[0]) if opening else None) or 0
    ended = self.ending.round
    self._outside = (ended is not None and ended < first - lead) or (
      last is not None and began > last + 2 * lead
    )
    if self._outside:
      self._opening = self._opening or list(self._open())
    elif began < first - lead:
      # An incarnation that stood still has skipped rounds: the lead is before
      # those.
      _, before = self._find(first - 1)
      self.start, _ = self._find(min(before, first) - lead)

  @property
  def segments(self) -> int:
    """How many there are from `start` to the event log's end; 0 outside."""
    return 0 if self._outside else self.stored.end - self.start.segment

  def keep_to(self, segments: int) -> None:
    """Reads no more than about so many segments, at the event log's end."""
    if self.segments <= segments:
      return
    stored, wanted = self.stored, self.stored.end - segments

    def reaches(number: int) -> bool:
      head = stored.head(self._exchange, number)
      return head is None or head.end > wanted

    pack = bisect.bisect_left(range(stored.packs), True, key=reaches)
    self.start = Position(wanted, pack)

  def records(self) -> Iterator[tape.Record]:
    """The incarnation's first event, and the records that the window needs."""
    return self._complete(self._needed())

  def _needed(self) -> Iterator[tape.Record]:
    if self._outside:
      self.cut = True
      yield from self._opening or ()
      return
    if self.start.segment and self._first.records:
      yield self._first.records[0]._replace(commands=())
    records = self._records(self.start, None if self.start.segment else 0)
    yield from records if self._last is None else self._until(records)

  def _until(self, records: Iterator[tape.Record]) -> Iterator[tape.Record]:
    """Goes on until all that was done in the window is decided."""
    assert self._last is not None
    learner = self.life.learner is not None
    # The syncer's verdicts reach further than the updates that are read.
    until = self._last + (self._lead if learner else 2 * self._lead)
    unapplied = set(range(self._fragments if learner else 0))
    seen = steps_after = 0
    for record in records:
      yield record
      seen = max(seen, round_of(record) or 0)
      for command in record.commands if seen >= self._last else ():
        if type(command) is lt.Step:
          steps_after += 1
        elif type(command) is lt.ApplyFragments and steps_after:
          unapplied.difference_update(command.fragments)
      decided = not unapplied and (steps_after > 1 or not learner)
      if seen > until and (decided or steps_after > _PATIENCE * self._lead):
        self.cut = True
        return

  def _open(self) -> Iterator[tape.Record]:
    steps = 0
    records = self._records(Position(), 0)
    for record in itertools.islice(records, _OPENING_RECORDS_MAX):
      yield record
      steps += type(record.event) is lt.StepDone
      if steps == _OPENING_STEPS or type(record.event) is sy.Committed:
        return

  def _ending(self) -> Ending:
    stored = self.stored
    for number in range(stored.end - 1, stored.loose.segment - 1, -1)[:3]:
      if records := self._loose(number):  # the last one may be torn
        commands = (x for record in records for x in record.commands)
        stops = [x.reason for x in commands if type(x) is Stop]
        return Ending(records[-1].now_ns, "".join(stops[-1:]), _round(records))
    if stored.last is None:
      return Ending(self.header.started_ns, "", None)
    totals, whole = stored.last.totals, stored.end == stored.last.end
    return Ending(
      totals.now_ns, totals.stopped, totals.round if whole else None
    )

  def _find(self, t: int) -> tuple[Position, int]:
    """Returns a late place that knows only a round before t, and that round."""
    stored, place, known = self.stored, Position(), 0
    low, high = 0, stored.loose.pack
    while low < high:
      middle = (low + high) // 2
      head = stored.head(self._exchange, middle)
      if head is None:  # damaged: its neighbour will do
        head = stored.head(self._exchange, middle := min(middle + 1, high - 1))
      if head is not None and head.totals.round < t:
        low, known = middle + 1, head.totals.round
        place = Position(head.end, low)
      else:
        high = middle
    if place != stored.loose:
      return place, known
    low, high = place.segment, stored.end
    while low < high:
      middle = (low + high) // 2
      number, seen = self._next_round(middle, high)
      if seen is not None and seen < t:
        low, known = number + 1, seen
        place = place._replace(segment=number)
      else:
        high = middle
    return place, known

  def _next_round(self, start: int, end: int) -> tuple[int, int | None]:
    """A segment from `start` on that tells a round, and that round."""
    distance = 0
    while start + distance < end:
      if (seen := _round(self._loose(start + distance))) is not None:
        return start + distance, seen
      distance = 2 * distance or 1
    return start, None

  def _loose(self, number: int) -> tuple[tape.Record, ...]:
    """The records of a segment that was in no pack; none if it is damaged."""
    start = Position(number, self.stored.loose.pack)
    try:
      return next(self.stored.segments(self._exchange, start)).records
    except stored_logs.Unreadable:
      return ()


def _round(records: tuple[tape.Record, ...]) -> int | None:
  rounds = (round_of(record) for record in records)
  return max((t for t in rounds if t is not None), default=None)

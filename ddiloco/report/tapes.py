"""Reads tapes one record at a time, as far as they can be read.

A life that was killed leaves a tape that ends; storage may damage or lose a
segment. Neither stops a report: it reads up to there and says so.
"""

import dataclasses
import re
from collections.abc import Iterator
from typing import Any, Protocol

from ddiloco.protocol import keys, tape, wire

_KEY = re.compile(r"tape/(?:syncer|learner-(\d{1,6}))\.(\d{1,9})/(\d{9})")


class Exchange(Protocol):
  """What a report needs of an exchange: to read it."""

  def get(self, key: str) -> Any:
    """Reads an object, whose bytes are its `value`; None if there is none."""

  def list(self, prefix: str) -> list[str]:
    """The keys that start with `prefix`."""


@dataclasses.dataclass(frozen=True, slots=True)
class LifeKeys:
  """Where one life's tape lies."""

  learner: int | None  # None: the syncer
  incarnation: int
  segments: dict[int, str]

  @property
  def name(self) -> str:
    """The name of this life in messages."""
    who = "syncer" if self.learner is None else f"learner-{self.learner}"
    return f"{who}, life {self.incarnation}"


def find_lives(exchange: Exchange) -> list[LifeKeys]:
  """The tapes in an exchange: the syncer's lives, then the learners'."""
  lives: dict[tuple[int, int], dict[int, str]] = {}
  for key in exchange.list(keys.TAPES):
    if match := _KEY.fullmatch(key):
      life = int(match[1] or -1), int(match[2])
      lives.setdefault(life, {})[int(match[3])] = key
  return [
    LifeKeys(None if learner < 0 else learner, incarnation, segments)
    for (learner, incarnation), segments in sorted(lives.items())
  ]


class TapeReader:
  """One life's tape: its header, then its records in order."""

  def __init__(self, exchange: Exchange, life: LifeKeys, warnings: list[str]):
    """Reads the first segment; `header` is None if that is unreadable."""
    self._exchange, self.life, self._warnings = exchange, life, warnings
    self._first = self._segment(0)
    self.header = self._first.header if self._first else None
    if self._first and self.header is None:
      self._warn(0, "has no header", "nothing of it is read")

  def records(self) -> Iterator[tape.Record]:
    """The records up to the first damage."""
    index = 0
    for number in range(max(self.life.segments) + 1):
      segment = self._segment(number) if number else self._first
      if segment is None:
        return
      for record in segment.records:
        if record.index != index:
          what = f"holds record {record.index} where {index} is due"
          self._warn(number, what)
          return
        yield record
        index += 1

  def _segment(self, number: int) -> tape.Segment | None:
    key = self.life.segments.get(number)
    item = None if key is None else self._exchange.get(key)
    what = "is missing"
    if item is not None:
      try:
        segment = tape.decode_segment(item.value)
      except wire.WireError as error:
        what = f"is damaged: {error}"
      else:
        life = f"{segment.actor}, life {segment.incarnation}"
        if (life, segment.segment) == (self.life.name, number):
          return segment
        what = f"is segment {segment.segment} of {life}"
    self._warn(number, what)
    return None

  def _warn(
    self, number: int, what: str, then: str = "read up to there"
  ) -> None:
    where = f"tape of {self.life.name}: segment {number}"
    self._warnings.append(f"{where} {what}; {then}")

"""A log of failures: which chips were away, and when."""

import contextlib
import csv
import datetime
import io
import math
from collections.abc import Sequence
from typing import NamedTuple

from ddiloco.config import ConfigError

_FORM = (
  "a header 'start,end,chips' (and 'learner', if it is known), then one line "
  "for each outage; times in seconds or as 2026-01-31T12:00:00"
)


class Outage(NamedTuple):
  """Chips that were away for a while. Times in s since the first one."""

  line: int
  start_s: float
  end_s: float
  chips: int
  learner: int | None = None


def read_log(text: str, *, chips: int) -> list[Outage]:
  """Reads a CSV of outages, ascending; `ConfigError` names the line.

  The cluster has so many `chips`: no more of them can be away at once.
  """
  rows = csv.DictReader(io.StringIO(text), skipinitialspace=True)
  names = [name.strip().lower() for name in rows.fieldnames or ()]
  needed = {"start", "end", "chips"}
  if not needed <= set(names) <= needed | {"learner"}:
    raise ConfigError(
      f"the log's first line is {', '.join(names) or 'empty'}: it needs {_FORM}"
    )
  rows.fieldnames = names
  log = []
  for row in rows:
    try:
      log.append(_outage(rows.line_num, row))
    except ConfigError as error:
      raise ConfigError(f"line {rows.line_num} of the log: {error}") from error
  if not log:
    raise ConfigError("the log has no outage: nothing would ever fail")
  log.sort(key=lambda outage: (outage.start_s, outage.line))
  _check_at_once(log, chips)
  first_s = log[0].start_s
  return [
    outage._replace(
      start_s=outage.start_s - first_s, end_s=outage.end_s - first_s
    )
    for outage in log
  ]


def _outage(line: int, row: dict[str | None, str | None]) -> Outage:
  if None in row or None in row.values():
    raise ConfigError("it must have one value for each column")
  start_s, end_s = _time_s("start", row), _time_s("end", row)
  if end_s <= start_s:
    raise ConfigError(f"it ends at {row['end']}, not after {row['start']}")
  chips = _whole("chips", row, 1)
  learner_text = row.get("learner", "").strip()
  learner = _whole("learner", row, 0) if learner_text else None
  return Outage(line, start_s, end_s, chips, learner)


def _time_s(name: str, row: dict[str, str]) -> float:
  for read in (float, _date_s):
    with contextlib.suppress(ValueError):
      if math.isfinite(seconds := read(row[name].strip())):
        return seconds
  raise ConfigError(
    f"{name} = {row[name]!r} is neither seconds nor a time such as "
    "2026-01-31T12:00:00. An outage that has not ended also needs an end time"
  )


def _date_s(text: str) -> float:
  when = datetime.datetime.fromisoformat(text)
  return when.replace(tzinfo=when.tzinfo or datetime.UTC).timestamp()


def _whole(name: str, row: dict[str, str], minimum: int) -> int:
  text = row[name].strip()
  if not text.isdecimal() or int(text) < minimum:
    raise ConfigError(
      f"{name} = {row[name]!r} is not a whole number of at least {minimum}"
    )
  return int(text)


def _check_at_once(log: Sequence[Outage], chips: int) -> None:
  """No more chips are away at once than there are: else lines overlap."""
  events = [(outage.start_s, outage.chips, outage.line) for outage in log]
  events += [(outage.end_s, -outage.chips, outage.line) for outage in log]
  away = 0
  for _, change, line in sorted(events, key=lambda e: (e[0], e[1] > 0)):
    away += change
    if away > chips:
      raise ConfigError(
        f"at line {line} of the log, {away:,} chips are down at once, but "
        f"there are only {chips:,}. Merge overlapping lines about the same "
        "chips, or raise --chips"
      )

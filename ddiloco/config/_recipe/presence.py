"""Finds the rounds at which a fault script starts and stops learners.

The script's parser and its error messages are in `protocol.faults`, which this
layer may not import. This module only picks out the starts and stops, and
ignores whatever it cannot read.
"""

import re
from collections.abc import Iterator

from ddiloco.config import _fault_script, _spelling

_CHANGE = re.compile(r"at (?:round (\S+)|\S+) (start|stop) learner (\S+)")


def list_phases(script: str, count: int) -> list[tuple[int, list[int]]]:
  """The first round of each phase of a run, and the learners that train in it.

  A learner that starts or stops at a time counts as training throughout,
  because no config says which round that will be.
  """
  changes: dict[int, list[tuple[int, bool]]] = {i: [] for i in range(count)}
  timed = set()
  for learner, at_round, starts in _read_changes(script):
    if at_round is None:
      timed.add(learner)
    elif learner in changes:
      changes[learner].append((at_round, starts))
  for learner, own in changes.items():
    changes[learner] = [] if learner in timed else sorted(own)
  rounds = {at_round for own in changes.values() for at_round, _ in own}
  return [
    (t, [learner for learner, own in changes.items() if _is_present(own, t)])
    for t in sorted({0, *rounds})
  ]


def _is_present(changes: list[tuple[int, bool]], t: int) -> bool:
  if past := [starts for at_round, starts in changes if at_round <= t]:
    return past[-1]
  return not (changes and changes[0][1])


def _read_changes(script: str) -> Iterator[tuple[int, int | None, bool]]:
  """Yields each change's learner, its round if any, and whether it starts."""
  for line in _read_lines(script):
    if match := _CHANGE.fullmatch(" ".join(line.split())):
      try:
        at_round = _spelling.whole_number(match[1]) if match[1] else None
        learner = _spelling.whole_number(match[3])
      except ValueError:
        continue
      yield learner, at_round and max(at_round, 0), match[2] == "start"


def _read_lines(script: str) -> list[str]:
  """The script's records in their text form."""
  try:
    records, to_line = _fault_script.split(script)
    return [to_line(record).lower() for record in records]
  except ValueError:
    return []

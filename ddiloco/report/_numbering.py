"""Converts the global steps of stored records to the rounds that users count.

A line of `eval.jsonl` has both: `round` is for people, and `global_step` names
the commit. It is left out where the two are equal. See `protocol._interval`.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from ddiloco.protocol._interval import numbering
from ddiloco.protocol.messages import Commit, Course

GLOBAL_STEP = "global_step"


def count_rounds(course: Course, t: int) -> int:
  """Returns the round of global step t, in a run that has passed it."""
  return numbering.count_rounds(course.warmup or (), t)


def locate(t: int, round_: int) -> dict[str, int]:
  """Returns the keys of an evaluation that say which commit it is of."""
  return {"round": round_} | ({GLOBAL_STEP: t} if t != round_ else {})


def locate_commit(commit: Commit) -> dict[str, int]:
  """Returns `locate` for a commit."""
  return locate(commit.round, numbering.get_round(commit))


def get_global_step(line: Mapping[str, Any]) -> Any:
  """Returns the commit that an evaluation is of; a damaged line has none."""
  t = line.get(GLOBAL_STEP)
  return t if type(t) is int else line.get("round")


def map_evaluated(lines: Iterable[Mapping[str, Any]]) -> dict[int, int]:
  """Returns the round of each evaluated commit, by its global step."""
  return {
    get_global_step(line): line["round"]
    for line in lines
    if line.get("of", "syncer") == "syncer"
    and "tasks" not in line
    and type(line.get("round")) is int
  }

"""Notes the stored format in the commits and event log headers of a record.

A commit's digest depends on its stored bytes, and a replay on the release that
wrote the event log, so both must remember their format after a conversion.
"""

from typing import Any

Json = Any  # what `json.loads` returns
# Where the commit is in a stored event, whose last fields may be left out.
_COMMIT_INDEX = {"Opened": 2, "Followed": 1}


def mark_format(number: int, kind: str, value: Json) -> Json:
  """Marks whatever an earlier conversion has not marked, in place."""
  if kind == "commit":
    _mark_commit(number, value)
  elif kind == "snapshot":
    _mark_commit(number, value["commit"])
  elif kind == "tape":
    if value["header"] is not None:
      value["header"].setdefault("format", number)
    for _, _, event, _ in value["records"]:
      if event[0] in _COMMIT_INDEX:
        _mark_commit(number, event[_COMMIT_INDEX[event[0]]])
  return value


def unmark_commit(number: int, commit: Json) -> Json:
  """Removes the mark of this format from a commit, in place."""
  if commit["stored"]["format"] == number:
    commit["stored"] = None
  return commit


def _mark_commit(number: int, commit: Json) -> None:
  if commit.get("stored") is None:
    commit["stored"] = {"format": number}

"""Converts records of format 9 (release 0.2.0) to format 10.

Format 10 only adds fields that have defaults. The conversion notes the stored
format in commits and tape headers, because digests and replays depend on it.
"""

from typing import Any

Json = Any  # what `json.loads` returns


def upgraded(kind: str, value: Json) -> Json:
  """Returns a record's JSON value as format 10 has it."""
  if kind == "commit":
    _mark_commit(value)
  elif kind == "snapshot":
    _mark_commit(value["commit"])
  elif kind == "tape":
    if value["header"] is not None:
      value["header"].setdefault("format", 9)
    for _, _, event, _ in value["records"]:
      if event[0] in ("Opened", "Followed"):
        _mark_commit(event[-2])
  return value


def _mark_commit(commit: Json) -> None:
  commit.setdefault("stored", {"format": 9})


def downgraded_commit(commit: Json) -> Json:
  """Removes the fields that format 10 added to a commit."""
  if commit["stored"]["format"] == 9:
    del commit["stored"]
  for ref in commit["fragments"]:
    if ref["step"] is not None:
      del ref["step"]["deferred"]
  return commit

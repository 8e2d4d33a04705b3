"""Converts records of format 9 (release 0.2.0) to format 10.

Format 10 only adds fields that have defaults. The conversion notes the stored
format in commits and event log headers, because digests and replays depend on
it.
"""

from ddiloco.protocol._versions.marking import Json, mark_format


def upgraded(kind: str, value: Json) -> Json:
  """Returns a record's JSON value as format 10 has it."""
  return mark_format(9, kind, value)


def downgraded_commit(commit: Json) -> Json:
  """Removes the fields that format 10 added to a commit."""
  if commit["stored"]["format"] == 9:
    del commit["stored"]
  for ref in commit["fragments"]:
    if ref["step"] is not None:
      del ref["step"]["deferred"]
  return commit

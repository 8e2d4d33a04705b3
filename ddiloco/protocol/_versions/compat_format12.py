"""Converts records of format 12 (release 0.5.0) to format 13.

Format 13 only adds config keys, records, and fields that have defaults.
"""

from ddiloco.protocol._versions.marking import Json, mark_format


def upgraded(kind: str, value: Json) -> Json:
  """Returns a record's JSON value as format 13 has it."""
  return mark_format(12, kind, value)


def downgraded_commit(commit: Json) -> Json:
  """Removes what the conversion to format 13 added to a commit."""
  if commit["stored"]["format"] == 12:
    commit["stored"] = None
  return commit

"""Converts records of format 13 (release 0.6.0) to format 14.

Format 14 only adds config keys, records, and fields that have defaults.
"""

from ddiloco.protocol._versions.marking import Json, mark_format


def upgraded(kind: str, value: Json) -> Json:
  """Returns a record's JSON value as format 14 has it."""
  return mark_format(13, kind, value)


def downgraded_commit(commit: Json) -> Json:
  """Removes what the conversion to format 14 added to a commit."""
  if commit["stored"]["format"] == 13:
    commit["stored"] = None
  return commit

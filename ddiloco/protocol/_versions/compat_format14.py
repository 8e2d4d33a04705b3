"""Converts records of format 14 (release 0.7.0) to format 15.

Format 15 only adds config keys, records, and fields that have defaults.
"""

from ddiloco.protocol._versions.marking import Json, mark_format


def upgraded(kind: str, value: Json) -> Json:
  """Returns a record's JSON value as format 15 has it."""
  return mark_format(14, kind, value)


def downgraded_commit(commit: Json) -> Json:
  """Removes what the conversion to format 15 added to a commit."""
  if commit["stored"]["format"] == 14:
    commit["stored"] = None
  return commit

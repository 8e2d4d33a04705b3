"""Converts records of format 11 (release 0.4.0) to format 12.

Format 12 only adds config keys, records, and fields that have defaults.
"""

from ddiloco.protocol._versions.marking import Json, mark_format


def upgraded(kind: str, value: Json) -> Json:
  """Returns a record's JSON value as format 12 has it."""
  return mark_format(11, kind, value)


def downgraded_commit(commit: Json) -> Json:
  """Removes what the conversion to format 12 added to a commit."""
  if commit["stored"]["format"] == 11:
    commit["stored"] = None
  return commit

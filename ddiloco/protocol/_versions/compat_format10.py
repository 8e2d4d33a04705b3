"""Converts records of format 10 (release 0.3.0) to format 11.

Format 11 only adds config keys, records, and fields that have defaults.
"""

from ddiloco.protocol._versions.marking import Json, mark_format


def upgraded(kind: str, value: Json) -> Json:
  """Returns a record's JSON value as format 11 has it."""
  return mark_format(10, kind, value)


def downgraded_commit(commit: Json) -> Json:
  """Removes what the conversion to format 11 added to a commit."""
  if commit["stored"]["format"] == 10:
    commit["stored"] = None
  return commit

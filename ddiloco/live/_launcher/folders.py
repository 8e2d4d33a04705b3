"""Checks flags that can only name a folder on this machine."""

import functools
import os
import re

from ddiloco.live.log import logger

# A `pathlib.Path` drops the second slash of a URL.
_URL = re.compile(r"[A-Za-z][\w+.-]*:/")


@functools.cache
def warn_of_url(flag: str, value: str) -> None:
  """Says once where the files go if the value looks like a URL.

  It is no error, because a run can train with such a folder.
  """
  if _URL.match(value):
    logger.warning(
      "--%s=%s looks like a URL, but names the folder %s on this machine. "
      "Nothing in it is uploaded: name a folder, and copy it afterwards.",
      flag,
      value,
      os.path.abspath(value),
    )

"""Breaks a line of progress between its phrases."""

import re
import shutil
from typing import IO

# A comma also separates the shares in "80%, 95% of the work merged".
_BETWEEN_PHRASES = re.compile(r"(?<=;) |(?<=[^%],) |(?<=%,) (?![0-9]+%)")


def wrap(text: str, width: int) -> str:
  """Returns the text in lines of this width. A longer phrase stays whole."""
  first, *phrases = _BETWEEN_PHRASES.split(text)
  lines = [first]
  for phrase in phrases:
    if len(lines[-1]) + 1 + len(phrase) <= width:
      lines[-1] += f" {phrase}"
    else:
      lines.append(phrase)
  return "\n".join(lines)


def wrap_for_terminal(text: str, stream: IO[str] | None) -> str:
  """Wraps the text if the stream is a terminal. A pipe gets one line."""
  if stream is None or not stream.isatty():
    return text
  return wrap(text, shutil.get_terminal_size().columns)

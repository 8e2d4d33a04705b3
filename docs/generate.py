"""Writes the reference pages of config keys, commands, metrics and the API.

  python -m docs.generate [FOLDER]

The default folder is docs/reference. A test fails if the pages there differ
from what this writes.
"""

import pathlib
import sys

from docs._reference import commands, config_keys, metrics, signatures

PAGES = {
  "commands.md": commands.make_page,
  "config.md": config_keys.make_page,
  "metrics.md": metrics.make_page,
  "signatures.md": signatures.make_page,
}
_NOTICE = "<!-- Written by `python -m docs.generate`. Do not edit. -->\n\n"


def write_pages(folder: pathlib.Path) -> None:
  """Writes every page into a folder."""
  for name, make_page in PAGES.items():
    (folder / name).write_text(_NOTICE + make_page(), encoding="utf-8")


if __name__ == "__main__":
  default = pathlib.Path(__file__).with_name("reference")
  write_pages(pathlib.Path(sys.argv[1]) if sys.argv[1:] else default)

"""Records a release: `python -m tests.surface.record COMMIT VERSION`.

It writes releases/VERSION.json beside this file. surface_test.py checks the
working tree against every file there, so the check needs no git history.
"""

import argparse
import json
import pathlib
import subprocess
import tempfile
from typing import Any

from tests.surface import api, interface

RELEASES = pathlib.Path(__file__).with_name("releases")


def _formatted(sections: dict[str, Any]) -> str:
  """JSON with one line for each module, command and key."""

  def compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"))

  parts = []
  for title, section in sections.items():
    text = compact(section)
    if isinstance(section, dict):
      lines = [f"{compact(k)}:{compact(v)}" for k, v in section.items()]
      text = "{\n" + ",\n".join(lines) + "\n}"
    parts.append(f"{compact(title)}:{text}")
  return "{\n" + ",\n".join(parts) + "\n}\n"


def main() -> None:
  """Unpacks the commit, and records it."""
  parser = argparse.ArgumentParser("python -m tests.surface.record")
  parser.add_argument("commit", help="the released commit")
  parser.add_argument("version", help="its version number, such as 0.2.0")
  options = parser.parse_args()
  archive = subprocess.check_output(["git", "archive", options.commit])
  with tempfile.TemporaryDirectory() as folder:
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    root = pathlib.Path(folder)
    sections = {"commit": options.commit, "api": api.read(root)}
    sections |= interface.read(root)
  path = RELEASES / f"{options.version}.json"
  path.write_text(_formatted(sections), "utf-8")
  print(f"Wrote {path}")


if __name__ == "__main__":
  main()

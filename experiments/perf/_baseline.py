"""Finds the checkout that a benchmark is compared with."""

import pathlib
import subprocess

from absl import app

ROOT = pathlib.Path(__file__).parents[2]
HELP = "Checkout to compare with; by default, release 0.4.0."
_RELEASE = "4526cd51"


def find(given: str, folder: pathlib.Path) -> pathlib.Path:
  """The checkout that was given, or the release, unpacked into `folder`."""
  if given:
    path = pathlib.Path(given).resolve()
    if not (path / "ddiloco" / "__init__.py").is_file():
      raise app.UsageError(f"--baseline={path} is no checkout of ddiloco.")
    return path
  try:
    archive = subprocess.check_output(["git", "archive", _RELEASE], cwd=ROOT)
  except (OSError, subprocess.CalledProcessError) as error:
    raise app.UsageError(
      f"git cannot read commit {_RELEASE}. Give a checkout of release 0.4.0 "
      "as --baseline."
    ) from error
  subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
  return folder

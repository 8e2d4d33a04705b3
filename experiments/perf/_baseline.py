"""Finds the checkout that a benchmark is compared with."""

import pathlib
import subprocess

from absl import app

ROOT = pathlib.Path(__file__).parents[2]
HELP = "Checkout to compare with; by default, release 0.4.0."
_COMMITS = {"0.4.0": "4526cd51", "0.7.0": "8cafb77c"}


def find(
  given: str, folder: pathlib.Path, release: str = "0.4.0"
) -> pathlib.Path:
  """The checkout that was given, or the release, unpacked into `folder`."""
  if given:
    path = pathlib.Path(given).resolve()
    if not (path / "ddiloco" / "__init__.py").is_file():
      raise app.UsageError(f"--baseline={path} is no checkout of ddiloco.")
    return path
  commit = _COMMITS[release]
  try:
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
  except (OSError, subprocess.CalledProcessError) as error:
    raise app.UsageError(
      f"git cannot read commit {commit}. Give a checkout of release {release} "
      "as --baseline."
    ) from error
  subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
  return folder

"""Finds the checkout that a benchmark is compared with."""

import pathlib
import subprocess

from absl import app

ROOT = pathlib.Path(__file__).parents[2]
RELEASE = "0.9.0"
_COMMITS = {RELEASE: "76cd4a40", "0.10.0": "0f24e07d"}
HELP = f"Checkout to compare with; by default, release {RELEASE}."


def find(
  given: str, folder: pathlib.Path, release: str = RELEASE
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

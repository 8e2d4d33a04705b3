"""Finds the checkout that a benchmark is compared with."""

import pathlib
import subprocess

from absl import app

ROOT = pathlib.Path(__file__).parents[2]
RELEASE, _COMMIT = "0.10.0", "0f24e07d"
HELP = f"Checkout to compare with; by default, release {RELEASE}."


def find(given: str, folder: pathlib.Path) -> pathlib.Path:
  """The checkout that was given, or the release, unpacked into `folder`."""
  if given:
    path = pathlib.Path(given).resolve()
    if not (path / "ddiloco" / "__init__.py").is_file():
      raise app.UsageError(f"--baseline={path} is no checkout of ddiloco.")
    return path
  try:
    archive = subprocess.check_output(["git", "archive", _COMMIT], cwd=ROOT)
  except (OSError, subprocess.CalledProcessError) as error:
    raise app.UsageError(
      f"git cannot read commit {_COMMIT}. Give a checkout of release "
      f"{RELEASE} as --baseline."
    ) from error
  subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
  return folder

"""A URL in a flag that names a local folder is not taken for one silently."""

import subprocess
import sys

import pytest

from tests.live import processes
from tests.lm.tiny import write_text

pytestmark = [pytest.mark.slow, pytest.mark.live]


def run_in(folder, *arguments):
  """Returns the warnings about URLs of a command that has succeeded."""
  result = subprocess.run(
    [sys.executable, "-m", "ddiloco", *arguments],
    cwd=folder,
    env=processes.environment(PYTHONPATH=str(processes.ROOT)),
    capture_output=True,
    text=True,
    timeout=processes.DEADLINE_S,
  )
  assert result.returncode == 0, result.stderr
  return [x for x in result.stderr.splitlines() if "looks like a URL" in x]


def test_each_command_names_the_local_folder_once(tmp_path):
  config = (
    f"--config={processes.CONFIG}",
    f"--config.data.path={write_text(tmp_path / 'text')}",
    "--config.stop.rounds=2",
  )
  commands = {
    "gs:/b/run": ("simulate", *config, "--workdir=gs://b/run"),
    "az:/b/model": ("export", "--workdir=./gs:/b/run", "--output=az://b/model"),
    "gs:/b/tokens": ("prepare", *config, "--output=gs:/b/tokens"),
  }
  for folder, command in commands.items():
    (warning,) = run_in(tmp_path, *command)
    assert f"the folder {tmp_path / folder} on this machine" in warning
    assert any((tmp_path / folder).iterdir())

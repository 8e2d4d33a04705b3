"""With the project's settings, a test that hangs fails once, by its name."""

import pathlib
import subprocess
import sys

import pytest

ROOT = pathlib.Path(__file__).parents[2]
TESTS = """
import pathlib, threading

def test_that_hangs():
  with open(pathlib.Path(__file__).with_name("starts"), "a") as file:
    file.write("start\\n")
  threading.Event().wait()

def test_that_follows():
  pass
"""


@pytest.mark.live
@pytest.mark.slow
def test_a_test_that_hangs_fails_once_and_the_run_ends(tmp_path):
  (tmp_path / "stuck_test.py").write_text(TESTS)
  command = [sys.executable, "-m", "pytest", "-c", ROOT / "pyproject.toml"]
  command += ["--rootdir=.", "-o", "faulthandler_timeout=5"]
  command += ["-n", "1", "--dist", "loadfile", "stuck_test.py"]
  done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
  assert done.returncode == 1
  assert "FAILED stuck_test.py::test_that_hangs" in done.stdout
  assert (tmp_path / "starts").read_text() == "start\n"

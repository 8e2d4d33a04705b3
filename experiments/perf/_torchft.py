"""Runs torchft in an environment of its own: it has no build for Python 3.14.

Whatever runs there must not import ddiloco.
"""

import contextlib
import pathlib
import subprocess
import sys
from collections.abc import Iterator

PYTHON = pathlib.Path(__file__).parents[2] / ".venv/torchft/bin/python"
_VERSION = "import importlib.metadata as m; print(m.version('torchft-nightly'))"
_LIGHTHOUSE = """
import sys
from torchft.coordination import LighthouseServer

replicas, dead_ms = map(int, sys.argv[1:])
server = LighthouseServer("127.0.0.1:0", replicas, dead_ms, 10, dead_ms)
print(server.address().rpartition(":")[2], flush=True)
sys.stdin.read()
server.shutdown()
"""


def read_version() -> str:
  """Returns torchft's version, or exits with the command that installs it."""
  if not PYTHON.exists():
    sys.exit("error: torchft is not installed. Run: make .venv/torchft")
  return subprocess.check_output([PYTHON, "-c", _VERSION], text=True).strip()


@contextlib.contextmanager
def run_lighthouse(
  replicas_min: int, dead_s: float
) -> Iterator[tuple[str, subprocess.Popen[str]]]:
  """Yields the address and the process of torchft's coordinator."""
  settings = str(replicas_min), str(round(1e3 * dead_s))
  with subprocess.Popen(
    [PYTHON, "-c", _LIGHTHOUSE, *settings],
    stdin=subprocess.PIPE,
    stdout=subprocess.PIPE,
    text=True,
  ) as process:
    assert process.stdout is not None
    yield f"http://127.0.0.1:{int(process.stdout.readline())}", process

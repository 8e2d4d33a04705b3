"""`ddiloco compile` reads what the JAX of each half of the lock prints."""

import re
import shlex
import subprocess
import sys

import pytest

from tests.live import processes

PAGES = "experiments/flagship/README.md", "docs/how-to/planning.md"


def run(words):
  done = subprocess.run(
    [sys.executable, "-m", *words],
    cwd=processes.ROOT,
    env=processes.environment(),
    capture_output=True,
    text=True,
  )
  assert done.returncode == 0, done.stderr
  assert "fits: " in done.stdout


@pytest.mark.slow
def test_cut_tensors_on_a_mesh():
  run(
    "ddiloco compile --config=quickstart --topology=v6e:2x2 --nolargest_batch "
    "--config.sync.fragmentation=balanced_sub_tensor --config.eval.prompt= "
    "--config.sync.num_fragments=2 --config.learners.mesh=(1,-1,1) "
    "--config.model.scan_layers=True --config.model.layers=1".split()
  )


@pytest.mark.soak
@pytest.mark.parametrize("page", PAGES)
def test_the_command_of_a_page(page, tmp_path):
  text = (processes.ROOT / page).read_text()
  command = re.search(r"^    (ddiloco compile .*)", text, re.M)[1]
  more = ["--nolargest_batch", f"--output={tmp_path / 'compile.json'}"]
  run(shlex.split(command) + more)

"""The benchmark of training compares equal models, and runs them in turns."""

import subprocess
import sys

import pytest

from tests.live.processes import ROOT

# Its flags have the names of other commands'.
_IMPORT = """
import pathlib, subprocess, sys
from experiments import study
from experiments.perf import training
"""


def run(program, *arguments):
  command = [sys.executable, "-c", _IMPORT + program, *arguments]
  return subprocess.check_output(command, cwd=ROOT, text=True)


@pytest.mark.torch
@pytest.mark.slow
def test_both_libraries_learn_the_same(tmp_path):
  pytest.importorskip("torch")
  program = """
config = study.config_of(training._list_flags({}))
ours, theirs = training._make_steps(config, pathlib.Path(sys.argv[1]))
print(*(step() for _ in range(3) for step in (ours, theirs)))
"""
  losses = list(map(float, run(program, tmp_path).split()))
  ours, theirs = losses[::2], losses[1::2]
  assert ours[-1] < 0.9 * ours[0]
  assert theirs == pytest.approx(ours, rel=2e-3)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="The benchmark needs it.")
def test_each_process_is_charged_its_own_time():
  program = """
burn = "import time\\nwhile time.process_time() < {}: pass\\nexit(3)".format
processes = [subprocess.Popen([sys.executable, "-c", burn(x)]) for x in (1, 0)]
training._RUN_TURN_S = 0.1
print(*training._take_turns(processes), *(x.returncode for x in processes))
"""
  long_s, short_s, *codes = map(float, run(program).split())
  assert short_s < 1 <= long_s
  assert codes == [3, 3]

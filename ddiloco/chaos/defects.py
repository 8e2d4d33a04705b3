"""Runs a command on a machine with a defect.

  python -m ddiloco.chaos.defects MODULE [FLAGS]

is `python -m MODULE FLAGS`, but after SIGUSR1 all of a learner's parameters are
no numbers, as after an error of its hardware, at its next step. Nothing in the
command itself knows of this.
"""

import runpy
import signal
import sys
from typing import Any

_ARRAYS = "ddiloco.engine.learner_arrays"
NAN = signal.SIGUSR1


def spoil(arrays: Any) -> None:
  """Makes the next step of any learner start from NaN parameters.

  `arrays` is the module of `LearnerArrays`.
  """
  import jax

  kind = arrays.LearnerArrays
  step = kind.step

  def spoilt(self, command):
    kind.step = step
    program, state = self._program, self._state
    params = jax.tree.map(lambda x: x * float("nan"), program.params(state))
    self._state = program.with_params(state, params)
    return step(self, command)

  kind.step = spoilt


def main(argv: list[str]) -> None:
  """Takes the command line, without the name of this module."""

  def nan(number, frame):
    if _ARRAYS in sys.modules:
      spoil(sys.modules[_ARRAYS])

  signal.signal(NAN, nan)
  sys.argv = argv
  runpy.run_module(argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
  main(sys.argv[1:])

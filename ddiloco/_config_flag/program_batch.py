"""Asks a user's program for the batch that its learners really take.

A program may ignore `learners.batch_size`. It is built in another process, on
the CPU, so that a launcher neither imports JAX nor takes the accelerators.
"""

import json
import os
import subprocess
from collections.abc import Iterable

from ddiloco import _shipped
from ddiloco.config import OWN_LOOP, Config, ConfigError, _comparing

_ASKING_MODULE = "ddiloco.sim._print_batch"
_asked: dict[str, int] = {}  # A study asks for each of its seeds.


def count_batch(config: Config) -> int:
  """Returns the samples in one step of all learners; raises `ConfigError`."""
  is_built_in = config.program in (Config().program, OWN_LOOP)
  if is_built_in or config.learners.global_batch:
    return _comparing.count_batch(config)
  key = _describe_program(config)
  if key not in _asked:
    _asked[key] = _ask_program(config)
  return _asked[key]


def are_alike(configs: Iterable[Config]) -> bool:
  """Whether these runs have one batch, so that no program needs to be asked."""
  return len(set(map(_describe_program, configs))) <= 1


def _describe_program(config: Config) -> str:
  learners = config.learners
  batch = learners.count, learners.batch_size, learners.global_batch
  return repr((config.program, config.options, learners.devices, batch))


def _ask_program(config: Config) -> int:
  environment = {
    "JAX_PLATFORMS": "cpu",
    "JAX_NUM_CPU_DEVICES": str(max(config.learners.devices)),
  }
  done = subprocess.run(
    [*_shipped.python(), "-m", _ASKING_MODULE],
    input=json.dumps(config.to_dict()),
    env=os.environ | _shipped.user_path() | environment,
    capture_output=True,
    text=True,
  )
  if done.returncode:
    cause = done.stderr.strip().rpartition("\n")[2]
    cause = cause.rpartition("ConfigError: ")[2].rstrip(".")
    raise ConfigError(
      f"program = {config.program!r} cannot be asked for its samples_per_step "
      f"on the CPU: {cause}. Correct that, or set learners.global_batch."
    )
  return int(done.stdout.split()[-1])

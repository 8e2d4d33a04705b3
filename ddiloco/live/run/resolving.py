"""Completes a config for this machine, and stores it in the workdir."""

import json
import os
import pathlib

import ddiloco
from ddiloco import config as config_lib
from ddiloco.config import (
  Config,
  derived,
)
from ddiloco.config.types import WIRE_FORMAT
from ddiloco.engine.data import epochs
from ddiloco.report import folders
from ddiloco.report.workdir import RESOLVED, read_config


def cores() -> int:
  """How many of this machine's cores this process may use."""
  return os.process_cpu_count() or 1


def deal_cores(config: Config, learners: int = 0) -> Config:
  """The config with the threads of so many learners here; by default, all."""
  each = cores() // (learners or config.learners.count)
  return config_lib.with_threads(config, max(each, 1))


def settle_config(
  workdir: pathlib.Path, config: Config, *, started: bool
) -> Config:
  """Writes the resolved config, with a number of threads, and returns it.

  A run that never `started` binds nobody: its config had an error, perhaps.
  Raises `ConfigError` if the workdir holds a run that this config does not
  continue, or a config.json of the user; nothing is written then.
  """
  if not started:
    folders.refuse_foreign(workdir, [RESOLVED])
    config = epochs.count(config, workdir, quiet=True)
  config = _with_threads(workdir, config, started)
  path = workdir / RESOLVED
  stored = {
    "config": config.to_dict(),
    "sha256": config.digest,
    "format": WIRE_FORMAT,
    "version": ddiloco.__version__,
  }
  if started and path.exists():
    if read_config(workdir) == config:
      return config
    # `_stays_on_amazon` needs the format in which the run began.
    stored["format"] = json.loads(path.read_text()).get("format", 0)
  folders.write_atomically(path, f"{json.dumps(stored, indent=2)}\n".encode())
  return config


def resolve_config(
  workdir: pathlib.Path, config: Config, *, started: bool, learners: int = 0
) -> Config:
  """The config for `settle_config`. It may fill the cache.

  So many `learners` share this machine's cores; by default, all do.
  """
  if not started:
    epochs.announce(config, workdir)
    config = epochs.count(config, workdir)
  return _with_threads(workdir, config, started, learners)


def _with_threads(
  workdir: pathlib.Path, config: Config, started: bool, learners: int = 0
) -> Config:
  """Also checks that the config continues the workdir's run."""
  if started and (workdir / RESOLVED).exists():
    old = read_config(workdir)
    config = derived.adopt_progress(config, old.sync.keep_progress)
    config_lib.check_resumable(old, config)
    config = config_lib.with_threads(config, old.learners.threads)
  return deal_cores(config, learners)

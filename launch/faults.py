"""The fault script that a command is given."""

import os
import pathlib

from absl import flags

from ddiloco.config import Config, ConfigError
from ddiloco.protocol import faults as fault_script

FAULTS = flags.DEFINE_string(
  "faults",
  None,
  "A fault script, a file or its text, instead of the config's own: "
  + "at [round N|TIME] WHAT [learner N|syncer|exchange] [by FACTORx] [for TIME]"
  + "; ... "
  + fault_script.__doc__.partition("\n")[2],
)


def script(config: Config, *, live: bool) -> tuple[fault_script.Fault, ...]:
  """The checked script; `ConfigError` if no such run could perform it."""
  try:
    planned = faults = _read(config.faults)
    if FAULTS.value is not None:
      faults = _read(FAULTS.value)
    fault_script.check(
      faults,
      learners=config.learners.count,
      stop_rounds=config.stop.rounds or None,
      shards=config.syncer.shards,
      quorum=config.quorum,
      live=live,
    )
  except (ValueError, OSError) as error:
    raise ConfigError(f"--faults: {error}") from error
  if (
    config.learners.global_batch
    and faults is not planned
    and any(f.what in fault_script.PRESENCE for f in (*planned, *faults))
  ):
    raise ConfigError(
      f"--faults: learners.global_batch = {config.learners.global_batch} is "
      "shared by whom --config.faults starts and stops, as every process must "
      "know them. Set that instead."
    )
  return faults


def _read(text: str) -> tuple[fault_script.Fault, ...]:
  """The script in a text, or in the file it names; `ValueError`, `OSError`."""
  if os.path.isfile(text):  # to which a long text is no error
    text = pathlib.Path(text).read_text()
  return fault_script.parse(text) if text.strip() else ()

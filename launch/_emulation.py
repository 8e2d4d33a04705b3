"""The flag --islands of the commands that emulate slices on this machine."""

import contextlib
import os
import pathlib
import sys
from collections.abc import Callable

from absl import flags
from ml_collections import config_flags

from ddiloco.cluster import devices
from ddiloco.cluster.gcloud import placement
from ddiloco.config import Config, ConfigError, learner_value
from ddiloco.live.run import stored_run
from ddiloco.planning import chips, emulation
from ddiloco.report import workdir as report_workdir

from . import common
from ._islands import set_learner_keys

ISLANDS = flags.DEFINE_string(
  "islands",
  None,
  "The slices to emulate on the CPU, such as v5p:2x2x1,2*v6e:2x2, as for plan "
  "and tpu_vm. Default: those that the workdir's run emulates; '' for none.",
)


def prepare(
  workdir: str | None, *, is_simulated: bool
) -> Callable[[pathlib.Path], Config]:
  """Chooses the slices, and returns what replaces `common.config` for them.

  Call it before any config is read, because one may fit only these slices.
  """
  text = ISLANDS.value
  if text is None and workdir:
    text = _read_stored(pathlib.Path(workdir).absolute())
  if not text:
    if ISLANDS.present:
      set_learner_keys({"emulates": ("",)})
    return common.config
  slices = chips.parse_islands(text)
  keys = placement.learner_keys(slices)
  _refuse_other_flags(keys, len(slices), text)
  set_learner_keys(keys)
  os.environ.update(devices.CPU_ONLY)
  return lambda path: _emulate(common.config(path), slices, is_simulated)


def _emulate(
  config: Config, slices: list[chips.Slice], is_simulated: bool
) -> Config:
  """Scales down the config that a launch would have, and prints how."""
  if set(config.learners.slowdown) != {1}:
    raise ConfigError(
      f"learners.slowdown = {config.learners.slowdown}, but the slices of "
      "--islands decide the learners' speeds. Leave out the key, or give "
      "--islands=''."
    )
  config = emulation.emulate(config, slices, is_simulated=is_simulated)
  print(emulation.describe(config, slices), file=sys.stderr, flush=True)
  return config


def _read_stored(workdir: pathlib.Path) -> str:
  """The slices that the workdir's run emulates; empty if there are none."""
  try:
    text = ",".join(report_workdir.read_config(workdir).learners.emulates)
  except ConfigError, OSError:  # If that is a fault, a later check names it.
    return ""
  if not text:
    return ""
  with contextlib.closing(common.open_exchange(workdir)) as exchange:
    # A start that has failed does not bind the next one, if that has a config.
    is_bound = common.CONFIG.value is None or stored_run.has_run(exchange)
  return text if is_bound else ""


def _refuse_other_flags(keys: dict[str, object], count: int, text: str) -> None:
  """Raises `ConfigError` for an override that the slices would replace."""
  if common.CONFIG.value is None:
    return
  overrides = config_flags.get_override_values(flags.FLAGS["config"])
  for name, value in keys.items():
    given = overrides.get(f"learners.{name}", value)
    meant = given
    if given and isinstance(given, tuple):
      meant = tuple(learner_value(given, i) for i in range(count))
    if meant != value:
      raise ConfigError(
        f"--config.learners.{name}={given}, but --islands={text} sets it to "
        f"{value}. Leave out the key, or give other --islands ('' for none)."
      )

"""The environment that all roles of a run get: W&B's settings and S3's server.

Both come from the launcher's own environment, and --env wins. W&B's API key is
kept apart from the variables, which are printed and stored in the bucket. It
travels through Secret Manager, as the run key does.
"""

import configparser
import contextlib
import dataclasses
import os
import pathlib
import re
from collections.abc import Sequence

from ddiloco.config import Config
from ddiloco.engine._progress import wandb_receiver
from ddiloco.live._launcher import s3_server

WANDB_KEY = "WANDB_API_KEY"
WANDB_KEY_FILE = "wandb.key"  # on each machine
# Of W&B's variables, these hold no secret and apply on any machine.
_WANDB_VARIABLES = tuple(
  f"WANDB_{name}"
  for name in "BASE_URL ENTITY PROJECT RUN_GROUP MODE TAGS NOTES".split()
)
_OFFLINE_MODES = ("offline", "dryrun")
_KEY_FORM = r"[\w.-]{40,}"  # W&B's client refuses anything else.

Variables = Sequence[tuple[str, str]]


@dataclasses.dataclass(frozen=True)
class Environment:
  """The variables of a run's processes, and W&B's key."""

  shared: tuple[tuple[str, str], ...]  # for all roles
  learners: tuple[tuple[str, str], ...]  # --env, without the key below
  needs_wandb_key: bool = False
  wandb_key: str = dataclasses.field(default="", repr=False)

  def explain_bad_key(self) -> str:
    """Why W&B could not log in with the key; "" if it can, or needs none."""
    if not self.needs_wandb_key or re.fullmatch(_KEY_FORM, self.wandb_key):
      return ""
    problem = "has not the form of one" if self.wandb_key else "is not set"
    return (
      f"live.metrics = 'wandb' needs an API key, but {WANDB_KEY} {problem}. "
      "Export your key under that name, also if you have run `wandb login`."
    )

  def list_warnings(self) -> list[str]:
    """Sentences about a key that is exposed, and metrics that will be lost."""
    warnings = []
    if any(_is_wandb_key(name) for name, _ in self.learners):
      warnings.append(
        f"--env: the value of {WANDB_KEY} is not kept secret. With "
        "live.metrics=wandb, export it instead, so that it travels through "
        "Secret Manager."
      )
    if (mode := dict(self.shared).get("WANDB_MODE")) in _OFFLINE_MODES:
      warnings.append(
        f"WANDB_MODE is {mode}, so W&B writes only to the machines' disks, "
        "which are deleted with them. Unset it to log to W&B's server."
      )
    return warnings


def collect(config: Config, env: Variables, group: str) -> Environment:
  """The environment for this config and --env. `group` is W&B's default."""
  shared = s3_server.export_server(config)
  if dict(env).keys() & set(s3_server.SERVER_VARIABLES):
    names = s3_server.SERVER_VARIABLES + s3_server.REGION_VARIABLES
    shared = {name: value for name, value in env if name in names}
  if config.live.metrics != wandb_receiver.NAME:
    return Environment(tuple(sorted(shared.items())), tuple(env))
  given = {**os.environ, **dict(env)}
  shared |= {"WANDB_RUN_GROUP": group, **_read_wandb_settings()}
  shared |= {name: given[name] for name in _WANDB_VARIABLES if given.get(name)}
  keys = [value for name, value in env if _is_wandb_key(name)]
  return Environment(
    tuple(sorted(shared.items())),
    tuple((name, value) for name, value in env if not _is_wandb_key(name)),
    shared.get("WANDB_MODE") not in (*_OFFLINE_MODES, "disabled"),
    (keys[0] if keys else given.get(WANDB_KEY, "")).strip(),
  )


def _is_wandb_key(name: str) -> bool:
  return name.rpartition(":")[2] == WANDB_KEY  # It may follow a generation.


def _read_wandb_settings() -> dict[str, str]:
  """What `wandb login --host` and `wandb init` have stored, as variables.

  Otherwise the machines would send a private server's key to the public one.
  """
  home = os.environ.get("WANDB_CONFIG_DIR") or "~/.config/wandb"
  root = pathlib.Path(os.environ.get("WANDB_DIR", ""))
  local = root / (".wandb" if (root / ".wandb").exists() else "wandb")
  parser = configparser.RawConfigParser()
  for folder in home, local:
    # W&B's client also skips a file that it cannot parse.
    with contextlib.suppress(configparser.Error, UnicodeError):
      parser.read(pathlib.Path(folder, "settings").expanduser(), "utf-8")
  return {
    f"WANDB_{name.upper()}": value
    for name in ("base_url", "entity", "mode")
    if (value := parser.get("default", name, fallback=""))
  }

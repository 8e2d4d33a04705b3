"""Checks the functions in an exchange's config against the user's workdir."""

import pathlib
from collections.abc import Iterable

from ddiloco.config import Config, _functions
from ddiloco.engine._user_code import importing
from ddiloco.report.workdir import RESOLVED, read_config


def require(
  stored: Config,
  workdir: pathlib.Path | None,
  *own: Config,
  how: str,
  keys: Iterable[str] = _functions.KEYS,
) -> None:
  """Raises `ConfigError` unless the user allows the functions of these keys.

  The config in the user's workdir is their own. See `require_consent` for the
  other arguments.
  """
  named = _functions.named(stored)
  found = {key: named[key] for key in keys if key in named}
  if found and workdir is not None and (workdir / RESOLVED).exists():
    own = (*own, read_config(workdir))
  importing.require_consent(found, *own, how=how)

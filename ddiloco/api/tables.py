"""Reads the figures of a stored run: `ddiloco.load_tables`.

It also finds the run that a caller of the Python API names.
"""

import contextlib
import os
import pathlib
import tempfile

from ddiloco.config import ConfigError, values
from ddiloco.live.log import logger
from ddiloco.live.run import exchanges, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.report import scope, stored_logs
from ddiloco.report.tables import Tables, make_tables
from ddiloco.report.workdir import RESOLVED


def locate_run(run: str, exchange: str) -> tuple[pathlib.Path | None, str]:
  """The run's workdir, if `run` is one, and the URL of its exchange."""
  values.refuse_secrets(run, "run")
  if "://" in run:
    if exchange:
      raise ConfigError(
        f"run = {run!r} is the URL of an exchange already: leave out "
        "`exchange`, or name the workdir as `run`."
      )
    return None, run
  folder = pathlib.Path(run).expanduser().absolute()
  if not folder.is_dir():
    raise ConfigError(
      f"{folder} is not a directory. Name a run's workdir, or the URL of its "
      "exchange."
    )
  url = workdir_lib.exchange_url(folder, exchange)
  if exchange or "://" in url or os.path.isdir(url):
    return folder, url
  if (folder / RESOLVED).exists():
    raise ConfigError(
      f"the workdir {folder} contains no exchange. If the run has one "
      "elsewhere, pass its URL as `exchange`."
    )
  return None, str(folder)


def load_tables(
  run: str | os.PathLike[str],
  *,
  rounds: str = ":",
  exchange: str = "",
  run_key_file: str | os.PathLike[str] | None = None,
) -> Tables:
  """Reads the figures of a run's rounds, updates and evaluations.

  Nothing is written, and none of the run's code is imported. The run may be
  finished or still training.

  Args:
    run: the run's workdir, or the URL or directory of its exchange. Without the
      workdir, the only evaluations are those that islands made.
    rounds: the rounds to read, "FIRST:LAST". Either may be left out.
    exchange: the URL of the exchange, if `run` is a workdir that does not
      contain it.
    run_key_file: the file with the run's key, if it has one.

  Raises:
    ConfigError: there is no such run or no such round, or the key is wrong.
    ExchangeError: the exchange cannot be read.
  """
  if not isinstance(rounds, str):
    raise ConfigError(
      f"rounds = {rounds!r} is not a string. Give the first and the last "
      'round, as in rounds="100:200".'
    )
  window = stored_logs.parse_bounds(rounds)
  workdir, url = locate_run(os.fspath(run), exchange)
  key = None
  if run_key_file is not None:
    key = exchanges.read_key(os.path.expanduser(run_key_file))
  with (
    contextlib.closing(exchanges.open_exchange(url, key)) as store,
    tempfile.TemporaryDirectory() as empty,
  ):
    stored_run.read_start(store)  # Its error names the exchange.
    found = scope.load(store, workdir or pathlib.Path(empty), window)
  tables = make_tables(found.run)
  for warning in tables.warnings:
    logger.warning("%s", warning)
  return tables

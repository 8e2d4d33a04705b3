"""Reads the figures of a stored run: `ddiloco.load_tables`."""

import contextlib
import os
import pathlib
import tempfile

from ddiloco.config import ConfigError
from ddiloco.live import workdir as workdir_lib
from ddiloco.live._stored_run import locating
from ddiloco.live.log import logger
from ddiloco.report._diagnostics.tables import Tables, make_tables
from ddiloco.report._log_files import bounds
from ddiloco.report._windows import scope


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
  window = bounds.parse(rounds)
  workdir, url = locating.locate(os.fspath(run), exchange)
  key = None
  if run_key_file is not None:
    key = workdir_lib.read_key(os.path.expanduser(run_key_file))
  with (
    contextlib.closing(workdir_lib.open_exchange(url, key)) as store,
    tempfile.TemporaryDirectory() as empty,
  ):
    workdir_lib.read_start(store)  # Its error names the exchange.
    found = scope.load(store, workdir or pathlib.Path(empty), window)
  tables = make_tables(found.run)
  for warning in tables.warnings:
    logger.warning("%s", warning)
  return tables

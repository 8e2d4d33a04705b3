"""Claims a workdir for a run, and finds that run's exchange and checkpoints."""

import contextlib
import fcntl
import json
import os
import pathlib
import stat
from collections.abc import Iterable
from importlib.util import find_spec
from typing import IO, Any

from ddiloco.config import (
  ConfigError,
  LiveConfig,
)
from ddiloco.config import values as values_lib
from ddiloco.engine.records import read_record
from ddiloco.live.run.stored_run import has_run
from ddiloco.protocol import keys
from ddiloco.protocol.messages import Commit
from ddiloco.report import folders
from ddiloco.report.workdir import EVALUATIONS, RESOLVED
from ddiloco.store import aws, settings, stores
from ddiloco.store.exchange import TensorStoreExchange
from ddiloco.store.interface import ExchangeError
from ddiloco.store.sealing import (
  RunKey,
  SealedExchange,
)

_LOCK = "lock"
_FORMER_DEADLINE_S = 10.0
_CONFIGURED_SERVER_SINCE = 15  # the format of release 0.8.0


def exchange_url(workdir: pathlib.Path, url: str) -> str:
  """Where the exchange is: `url`, or else where the workdir's run has it."""
  _refuse_remote(url, "--exchange")
  values_lib.refuse_secrets(url, "--exchange")
  if _stays_on_amazon(workdir, url):
    settings.warn_of_earlier_run(url, str(workdir.absolute()))
    return aws.pin_amazon(url)
  return url or _read_url(workdir) or str(workdir.absolute() / "exchange")


def _read_url(workdir: pathlib.Path) -> str:
  """The exchange that a workdir remembers; "" for the one inside of it."""
  folders.refuse_foreign(workdir, [folders.EXCHANGE_URL])
  try:
    text = (workdir / folders.EXCHANGE_URL).read_bytes()
  except FileNotFoundError, NotADirectoryError:
    return ""
  return os.fsdecode(text).removesuffix("\n")


def _normalize_url(url: str) -> str:
  """One spelling of an exchange's URL, which holds in any directory."""
  directory = stores.parse(url, "os", "none").directory
  return os.path.realpath(directory) if directory else url.rstrip("/")


def is_remembered(workdir: pathlib.Path, exchange: SealedExchange) -> bool:
  """Whether this is the exchange that the workdir has without `--exchange`."""
  own = exchange_url(workdir, "")
  return _normalize_url(own) == _normalize_url(exchange.url)


def claim(
  workdir: pathlib.Path,
  exchange: SealedExchange,
  *,
  files: Iterable[str] = folders.FILES,
  needs_run: bool = False,
  is_simulated: bool = False,
) -> None:
  """Checks that a workdir is free for an exchange's run, and records its URL.

  Args:
    workdir: the folder, which is created if need be.
    exchange: the store that has the run, or will have it.
    files: those files of the workdir that the caller may write.
    needs_run: whether the caller itself refuses an exchange without a run.
    is_simulated: whether the caller replaces the evaluations of a simulation
      that was killed before it had stored its run.

  Raises:
    ConfigError: the folder holds files of the user, or of another run.
  """
  folders.refuse_foreign(workdir, files)
  if needs_run and _read_run_id(exchange) is None:
    return
  check_run(workdir, exchange, is_simulated=is_simulated)
  workdir.mkdir(parents=True, exist_ok=True)
  for tokens in workdir.glob("cache/tokens-*"):
    with contextlib.suppress(OSError):  # Earlier releases left them readable.
      tokens.chmod(stat.S_IRWXU)
  if is_remembered(workdir, exchange):
    return
  path, url = workdir / folders.EXCHANGE_URL, _normalize_url(exchange.url)
  if url == os.path.realpath(workdir / "exchange"):
    path.unlink(missing_ok=True)  # The workdir can then be moved or copied.
  else:
    folders.write_atomically(path, os.fsencode(f"{url}\n"))


def check_run(
  workdir: pathlib.Path, exchange: SealedExchange, *, is_simulated: bool = False
) -> None:
  """Raises `ConfigError` if a workdir belongs to another run than this one.

  A run may move to another exchange, because its ID stays the same.
  """
  # Results are listed first: a peer may create the run and write some.
  results = [folders.SUMMARY] + ([] if is_simulated else [EVALUATIONS])
  has_results = any(workdir.glob("checkpoints/learner-*/*")) or any(
    path.exists() and not folders.is_foreign(path)
    for path in map(workdir.joinpath, results)
  )
  former, own_id = exchange_url(workdir, ""), _read_reported_id(workdir)
  if not is_remembered(workdir, exchange) and _may_exist(former):
    own_id = own_id or _look_up_run_id(former, exchange._key)
    problem, remedy = f"the run in {former}", "use that exchange"
  else:
    problem = "the results of a run"
    remedy = "pass the --exchange that it was started with"
  if not (own_id or has_results):
    return
  given_id = _read_run_id(exchange)
  if given_id is None:
    has_run(exchange)  # It explains a run that has lost its first commit.
  elif not (given_id and own_id) or given_id == own_id:
    return
  raise ConfigError(
    f"the workdir {workdir} holds {problem}, but the exchange {exchange.url} "
    f"has {'another' if given_id else 'no'} run. To continue the workdir's "
    f"run, {remedy}. Otherwise name a new workdir."
  )


def _may_exist(url: str) -> bool:
  return "://" in url or os.path.isdir(url)


def _look_up_run_id(url: str, key: RunKey | None) -> str | None:
  """The ID of a run in its former exchange, whose server may be gone."""
  store = TensorStoreExchange(url, deadline_s=_FORMER_DEADLINE_S)
  with contextlib.closing(store), contextlib.suppress(ExchangeError):
    item = SealedExchange(store, key, url).get(keys.commit(0))
    if first := read_record(Commit, item):
      return first.run_id
  return None


def _read_run_id(exchange: SealedExchange) -> str | None:
  """The ID of an exchange's run; None without one, and "" if it is damaged."""
  try:
    item = exchange.get(keys.commit(0))
  except ExchangeError as error:
    raise ConfigError(f"{exchange.url} cannot be read: {error}") from error
  first = read_record(Commit, item)
  return None if item is None else first.run_id if first else ""


def _read_reported_id(workdir: pathlib.Path) -> str | None:
  """The ID of the run that a workdir has the summary of."""
  path = workdir / folders.SUMMARY
  if folders.is_foreign(path):
    return None
  try:
    return json.loads(path.read_bytes())["run_id"]
  except OSError, ValueError, KeyError, TypeError:
    return None


def _stays_on_amazon(workdir: pathlib.Path, url: str) -> bool:
  """Whether the workdir's run is of a release that ignored the S3 settings."""
  if not url.startswith("s3:") or (workdir / "exchange").is_dir():
    return False
  try:
    stored = json.loads((workdir / RESOLVED).read_text())
    # The first releases did not record their format.
    its_format = stored.get("format", 0)
    is_earlier = "config" in stored and its_format < _CONFIGURED_SERVER_SINCE
    return is_earlier and bool(aws.find_server(url).setting)
  except OSError, ValueError, AttributeError, TypeError:
    return False  # Whoever uses the file or the URL names its fault.


def _refuse_remote(path: str, what: str) -> None:
  """Refuses a place that is neither a URL nor a local path."""
  if "://" not in path:
    folders.refuse_remote(path, what)


def checkpoints_of(
  live: LiveConfig, workdir: pathlib.Path, learner: int
) -> Any:
  """Where a learner's own checkpoints are: a path, perhaps into a bucket."""
  name = f"learner-{learner}"
  where = live.checkpoints.replace("{learner}", str(learner))
  if "://" not in where:
    if not os.path.isdir(where):
      _refuse_remote(where, "live.checkpoints")
    folder = where or workdir / "checkpoints"
    return pathlib.Path(folder).absolute() / name
  from etils import epath  # Orbax's paths

  if live.checkpoints.startswith("gs:") and find_spec("gcsfs") is None:
    raise ConfigError(
      f"live.checkpoints = {live.checkpoints!r} needs the package gcsfs: pip "
      "install 'ddiloco[gcs]'."
    )
  return epath.Path(where) / name


def lock(workdir: pathlib.Path) -> IO[str]:
  """Locks the workdir until this process ends, in whatever way."""
  file = open(workdir / _LOCK, "a+")
  try:
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
  except OSError as error:
    file.close()
    raise ConfigError(
      f"{workdir} is in use by another ddiloco local. Stop that one, or choose "
      "another --workdir."
    ) from error
  return file

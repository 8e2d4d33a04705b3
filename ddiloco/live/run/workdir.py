"""Finds and checks a run's workdir, its exchange and its key."""

import contextlib
import fcntl
import json
import os
import pathlib
import stat
import uuid
from collections.abc import Iterable
from importlib.util import find_spec
from typing import IO, Any

import ddiloco
from ddiloco import config as config_lib
from ddiloco.config import (
  Config,
  ConfigError,
  LiveConfig,
  derived,
  migrate,
  recipe,
  steerable,
)
from ddiloco.config import values as values_lib
from ddiloco.config.types import WIRE_FORMAT
from ddiloco.engine import objects, steering
from ddiloco.engine.data import epochs
from ddiloco.engine.ports import run_calls
from ddiloco.engine.records import read_record
from ddiloco.live.run import releases
from ddiloco.live.run.monitor import Monitor
from ddiloco.protocol import course, keys, messages, numbering
from ddiloco.protocol.messages import Commit
from ddiloco.report import folders
from ddiloco.report.run import read_first
from ddiloco.report.workdir import EVALUATIONS, RESOLVED, read_config
from ddiloco.store import aws, checking, settings, stores
from ddiloco.store.errors import cannot_lock
from ddiloco.store.exchange import TensorStoreExchange
from ddiloco.store.interface import ExchangeError
from ddiloco.store.sealing import (
  KEY_BYTES_MAX,
  KEY_BYTES_MIN,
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


def read_key(path: str) -> RunKey:
  """The run key in a file; `ConfigError` unless it is one, and a secret."""
  where = pathlib.Path(path).absolute()
  make = f"Make one: head -c 32 /dev/urandom > {path}; chmod 600 {path}"
  try:
    mode = where.stat().st_mode
    if not stat.S_ISREG(mode):  # a pipe would keep whoever opens it waiting
      raise ConfigError(f"--run_key_file={path} is not a file. {make}.")
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
      raise ConfigError(
        f"--run_key_file={path} is open to others (mode "
        f"{stat.S_IMODE(mode):o}). Run chmod 600 {path}. If others may have "
        "read it, make a new key."
      )
    with where.open("rb") as file:
      secret = file.read(KEY_BYTES_MAX + 1)
  except OSError as error:
    raise ConfigError(
      f"--run_key_file={path} cannot be read: {error.strerror}. {make}."
    ) from error
  if not KEY_BYTES_MIN <= len(secret) <= KEY_BYTES_MAX:
    more = " or more" if len(secret) > KEY_BYTES_MAX else ""
    raise ConfigError(
      f"--run_key_file={path} holds {len(secret)} bytes{more}; a key has "
      f"{KEY_BYTES_MIN} to {KEY_BYTES_MAX}. {make}."
    )
  return RunKey(secret, str(where))


def open_exchange(
  url: str, key: RunKey | None = None, **options: Any
) -> SealedExchange:
  """Opens an exchange, as a run with that key; `ConfigError` if it is none.

  Its `url` also names a configured S3 server, so that other machines find it.
  """
  if url.startswith("memory:"):
    raise ConfigError(
      f"--exchange={url} exists inside one process only, and a run has "
      "several: use a directory, file://, gs:// or s3://."
    )
  try:
    pinned = aws.pin_server(url)
    values_lib.refuse_secrets(url, "it")
    store = TensorStoreExchange(pinned, **options)
  except ValueError as error:
    raise ConfigError(f"--exchange: {error}") from error
  settings.report_store(url)
  return releases.GuardedExchange(store, key, store.url)


def store_options(live: LiveConfig, *, near: bool = False) -> dict[str, Any]:
  """The options with which a run's processes open the exchange.

  One that is `near` the store, as a syncer is, has a fast link. Its background
  transfers may use more of it.
  """
  return {
    "deadline_s": live.store_deadline_s,
    "file_locking": live.file_locking,
    "file_sync": live.file_sync,
    "part_bytes": live.part_bytes,
    "threshold_bytes": 2 * live.part_bytes,
    "in_flight_bytes": (64 if near else 32) * live.part_bytes,
    "background_bytes": (32 if near else 8) * live.part_bytes,
  }


def check_releases(exchange: SealedExchange) -> None:
  """Raises `ConfigError` if another release is training in this exchange.

  It is a `NewerFormat` if that release is newer. The first write to an exchange
  from `open_exchange` makes the same check.
  """
  try:
    if isinstance(exchange, releases.GuardedExchange):
      exchange.check_peers()
    else:
      releases.check_peers(exchange)
  except ExchangeError as error:
    raise ConfigError(f"--exchange cannot be used: {error}") from error


def check_vacant(exchange: SealedExchange) -> None:
  """Raises `ConfigError` if a new run would delete files of the user's.

  A syncer removes whatever it does not need from two folders.
  """
  found = [x for x in exchange.list(keys.STATES) if not keys.state_parts(x)]
  found += [
    x for x in exchange.list(keys.ANSWERS) if keys.answer_round(x) is None
  ]
  if found:
    raise ConfigError(
      f"the exchange {exchange.url} holds {found[0]}, which ddiloco did not "
      "write and a run would delete. Name an empty folder or a new prefix."
    )


def check_exchange(exchange: SealedExchange, live: LiveConfig) -> None:
  """Refuses a store that a run would not be safe in, before there is one.

  Raises `ConfigError` with what it did wrong and what to try.
  """
  url = exchange.url
  if directory := stores.parse(url, "os", "none").directory:
    settings.refuse_unsafe(directory, live.file_locking)
  check_releases(exchange)
  if exchange.get(keys.commit(0)) is not None:
    return
  check_vacant(exchange)
  one, other = (
    TensorStoreExchange(url, **store_options(live)) for _ in range(2)
  )
  try:
    fault = checking.fault_of(one, other)
  except ExchangeError as error:
    if cannot_lock(str(error)):
      fault = f"files there cannot be locked ({error})"
    else:
      raise ConfigError(f"--exchange cannot be used: {error}") from error
  finally:
    one.close()
    other.close()
  if not fault:
    return
  if fault in checking._LATE:
    remedy = (
      "The store shows changes late, so the syncer would miss updates. Use one "
      "with strongly consistent listings. On a network file system, turn its "
      "cache of directories off"
    )
  elif "://" in url and not url.startswith("file:"):
    remedy = (
      "Its server does not support conditional writes, without which two "
      "syncers could commit the same round. Use a store that does"
    )
  elif live.file_locking == "os":
    remedy = (
      "Locks do not work on this file system, and without them two syncers "
      "could commit the same round. Try --config.live.file_locking=lockfile, "
      "or a directory on another file system"
    )
  else:
    remedy = (
      "Lock files do not work on this file system either: use a directory on "
      "another one, or a bucket"
    )
  raise ConfigError(f"--exchange={url} is not safe: {fault}. {remedy}.")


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


def has_run(exchange: SealedExchange) -> bool:
  """Whether a run was started here.

  Raises `ConfigError` if one cannot even look, or nobody can go on with it.
  """
  try:
    item = exchange.get(keys.commit(0))
    # A restore that was cut short has left commits, but no syncer's lease.
    if item is None and exchange.get(keys.lease(0)) is not None:
      explain = objects.explain_lost_start(exchange.url)
      if why := run_calls(explain, exchange):
        raise ConfigError(why)
  except ExchangeError as error:
    raise ConfigError(f"--exchange cannot be read: {error}") from error
  if item is None:
    return False
  first = read_record(Commit, item)  # Whoever starts names any damage.
  if first and first.genesis and not first.genesis.has_arrays:
    raise ConfigError(
      "the run in this exchange was simulated without arrays "
      "(--compute=none), so it cannot be resumed. Choose another --workdir; "
      "the same command without that flag trains through the same events."
    )
  return True


def read_start(exchange: SealedExchange) -> tuple[Commit, Config]:
  """A run's first commit, and the config it was started with; `ConfigError`."""
  first = read_first(exchange, exchange.url)
  return first, migrate.parse_stored(first.genesis.config)


def config_of_run(workdir: pathlib.Path, exchange: SealedExchange) -> Config:
  """The config that a run has now: in the workdir, or the one of its start.

  It has the values of the last resume, but not those of `ddiloco steer`.
  """
  if (workdir / RESOLVED).exists():
    return read_config(workdir)
  return launched_config(exchange)


def launched_config(exchange: SealedExchange) -> Config:
  """The config of a run's start, with the schedules of its last resume."""
  first, config = read_start(exchange)
  changes = course.of(read_newest(exchange, config) or first).changes
  launched = course.launched(first.genesis, changes)
  return steerable.with_values(config, launched)


def read_newest(exchange: SealedExchange, config: Config) -> Commit | None:
  """The newest commit that can be read."""
  monitor = Monitor(exchange, config)
  monitor.poll()
  return monitor.view.commit


def _request_changes(exchange: SealedExchange, config: Config) -> list[str]:
  """Requests what a config changes about a run, before its learners start.

  While a syncer holds the lease, this is left to the syncer that gets it next:
  a command that is started by mistake must not steer a running run. Returns
  sentences about the config's values that steering overrides.
  """
  lease = read_record(messages.Lease, exchange.get(keys.lease(0)))
  if (lease and lease.pid) or (newest := read_newest(exchange, config)) is None:
    return []
  first, started = read_start(exchange)
  config_lib.check_resumable(started, config)
  job = steering.resume(config, first.genesis, newest, uuid.uuid4().hex)
  return steering.overridden(config, run_calls(job, exchange))


def if_over(exchange: SealedExchange, config: Config) -> str:
  """Says that the run is over by this config, and how to go on; else ""."""
  if (newest := read_newest(exchange, config)) is None:
    return ""  # whoever starts names the damage
  genesis = read_first(exchange, exchange.url).genesis
  if genesis is None:  # It records no settings, so the config's hold.
    text = json.dumps(config.to_dict())
    genesis = messages.Genesis(text, config.digest, messages.NO_LAYOUT, "")
  where = config, genesis, newest
  if not run_calls(steering.is_over(*where), exchange):
    return ""
  steered = run_calls(steering.resumed_config(*where), exchange)
  return _how_to_go_on(config, steered, newest)


def _how_to_go_on(given: Config, config: Config, newest: Commit) -> str:
  """Advice for a finished run; `config` is the `given` one after steering."""
  t, tokens, inner = numbering.get_round(newest), newest.tokens, config.inner
  later = []
  if 0 < config.stop.rounds <= t:
    later.append(f"stop.rounds={2 * t}")
  if 0 < config.stop.tokens <= tokens:
    later.append(f"stop.tokens={2 * tokens}")
  if (given.stop, given.inner) == (config.stop, inner):
    if config.stop.epochs and config.stop.epoch_tokens:
      later = [f"stop.epochs={2 * tokens / config.stop.epoch_tokens:.2g}"]
    how, flag = (
      "start it with its --config and a higher limit, such as",
      "--config.",
    )
  else:  # a config that is unchanged does not undo steering
    how, flag = "start it again after ddiloco steer", ""
  advice = (
    f"This run is over: it is at round {t:,} and {tokens:,} tokens. To "
    f"continue, {how} {' '.join(flag + word for word in later)}."
  )
  end = 2 * (tokens if inner.clock == "tokens" else t)
  falls = inner.schedule in ("cosine", "wsd") and inner.decay < end
  follows = "inner.decay" in recipe.list_following(config)
  if falls and not follows and config.program == Config().program:
    advice += (
      " Its learning rate reaches its final value at inner.decay = "
      f"{inner.decay:,}; add {flag}inner.decay={end} to extend the schedule."
    )
  return advice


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

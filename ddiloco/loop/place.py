"""Opens the run that a user's loop joins: its workdir, exchange and config.

Scripts that start a run together must agree on its settings. A run exists only
once a syncer has started, which takes seconds. Until then, each script adds the
settings that it was passed to one record in the exchange, by compare-and-swap.
So a script that passes none gets those of the others.
"""

import contextlib
import dataclasses
import hashlib
import logging
import pathlib
import re
import sys
import threading
import time
import urllib.parse
import uuid
from collections.abc import Callable, Collection, Mapping
from typing import Any

from ddiloco import config as config_lib
from ddiloco.algo.fragments import make_layout
from ddiloco.config import Config, ConfigError, notices, resolver, steerable
from ddiloco.config.keys import KEYS
from ddiloco.config.schema import flatten
from ddiloco.config.sources import Source, merge
from ddiloco.engine import model_size, sizes, startup, steering
from ddiloco.engine.ports import run_calls
from ddiloco.live.log import logger
from ddiloco.live.run import consent, exchanges, resolving, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol import keys, wire
from ddiloco.protocol.schedule import make_schedule
from ddiloco.report import folders
from ddiloco.report.workdir import RESOLVED, read_config
from ddiloco.store import settings as settings_lib
from ddiloco.store.interface import Exchange, ExchangeError
from ddiloco.store.sealing import RunKey, SealedExchange

Settings = Mapping[str, Any]
_KIND = "settings"
_TRIES = 100


def share_settings(
  exchange: Exchange, own: Settings, check: Callable[[Settings], object]
) -> Settings:
  """Returns the settings of the earlier scripts, with `own` added to them.

  Raises:
    ConfigError: They contradict each other, or `check` refuses them.
  """
  own = _decode(wire.frame(_KIND, own))  # Tuples become lists, as stored ones.
  for _ in range(_TRIES):
    item = exchange.get(keys.LOOP_SETTINGS)
    earlier = _decode(item.value) if item else {}
    _refuse_conflicts(earlier, own)
    check(merged := merge(earlier, own))
    if merged == earlier or exchange.compare_and_swap(
      keys.LOOP_SETTINGS,
      wire.frame(_KIND, merged),
      item.generation if item else None,
    ):
      return merged
  raise ConfigError(f"{keys.LOOP_SETTINGS} keeps changing. Try again.")


def withdraw_settings(exchange: Exchange) -> None:
  """Deletes the record, so that a start that has failed binds nobody."""
  with contextlib.suppress(ExchangeError, ConfigError):
    exchange.delete(keys.LOOP_SETTINGS)


def _decode(data: bytes) -> Settings:
  try:
    settings: Settings = wire.unframe(_KIND, data, dict[str, Any])
  except ValueError:
    return {}
  return settings


def _refuse_conflicts(earlier: Settings, own: Settings) -> None:
  theirs = flatten(earlier)
  for key, value in flatten(own).items():
    is_fixed = key in KEYS and not KEYS[key].resumable
    if is_fixed and theirs.get(key, value) != value:
      raise ConfigError(
        f"{key} = {value!r}, but another script is creating this run with "
        f"{theirs[key]!r:.80}. Pass the same value, or name another place. If "
        f"that script is gone, delete {keys.LOOP_SETTINGS} in the exchange."
      )


# Each learner's updates are kept until the next full version. This keeps them
# below 4 bytes a parameter, and the store of two learners below 30.
_FULL_EVERY = 6


def space_full_versions(
  config: Config, passed: Collection[str], tensors: object
) -> Config:
  """Lowers `codec.down_full_every` if updates are kept, unless `passed`."""
  if "codec.down_full_every" in passed:
    return config
  if not model_size.defers_state(config, sizes.tree_bytes(tensors)):
    return config
  changes = {"codec.down_full_every": _FULL_EVERY}
  return resolver.amend(config, changes, Source.LOOP)


# The defaults of a run that a loop creates. It has no stop of its own.
_DEFAULTS: Settings = {
  "program": config_lib.OWN_LOOP,
  "data": {"shards": 1000},
  "learners": {"count": 1},
}
# A loop keeps its own checkpoints, so it writes none and asks no peer for one.
OWN: Settings = {
  "live": {"checkpoint_every_steps": 0},
  "recovery": {"donors_max": 0},
}
_UNUSED = re.compile(
  r"(inner|model|init|eval|sim|elastic|recovery)\..*|faults"
  r"|data\.(?!shards$).*|learners\.(?!count$|threads$).*"
  r"|live\.(checkpoint.*|profile|standbys)"
)
# Temporary files in a workdir are named after the process, and loops may be
# threads of one.
WRITING = threading.Lock()
_CONSENT = "pass the same to ddiloco.join"
_OWNER = "exchange.sha256"  # in a workdir: the digest of its exchange's URL


def changed(config: Config, *changes: Settings) -> Config:
  """The config with these groups of keys changed; `ConfigError`."""
  return config_lib.from_dict(merge(config.to_dict(), *changes))


def new_config(settings: Settings) -> Config:
  """The config of a run that a loop creates; `ConfigError`."""
  base = merge(Config().to_dict(), _DEFAULTS)
  return resolver.resolve(base, settings)


def fit_fragments(config: Config, settings: Settings, params: object) -> Config:
  """Lowers the number of fragments to the most that a small model can fill.

  A number that the settings ask for stays. So does the config of parameters
  that have no layout at all, which are refused when they are laid out.
  """
  if "sync.num_fragments" in flatten(settings):
    return config
  sync = config.sync
  for count in range(sync.num_fragments, 0, -1):
    try:
      make_layout(
        params,
        count,
        sync.fragmentation,
        layer_pattern=sync.layer_pattern,
        frozen=sync.frozen,
        layer_axis=sync.layer_axis,
      )
    except ValueError:
      continue
    return resolver.amend(config, {"sync.num_fragments": count}, Source.LOOP)
  return config


def warn_of_unused(settings: Settings) -> None:
  """Warns of the settings that a loop has no use for."""
  if unused := [key for key in flatten(settings) if _UNUSED.fullmatch(key)]:
    logger.warning(
      "these settings of ddiloco.join have no effect on your loop, which has "
      "its own model, optimizer, data, devices and checkpoints: %s",
      ", ".join(unused),
    )


def announce(text: str) -> None:
  """Logs a line that is shown unless the level of the logger was raised.

  Most scripts configure no logging, and would never see a line at level INFO.
  """
  if logger.level != logging.NOTSET or logger.isEnabledFor(logging.INFO):
    logger.info("%s", text)
  elif logger.hasHandlers():
    place = logger.name, logging.INFO, __file__, 0
    logger.handle(logger.makeRecord(*place, "%s", (text,), None))
  else:
    print(text, file=sys.stderr, flush=True)


@dataclasses.dataclass(frozen=True)
class RunLocation:
  """A run as a loop finds it."""

  config: Config
  workdir: pathlib.Path
  url: str
  key: RunKey | None
  settings: Settings = dataclasses.field(default_factory=dict)  # as passed
  is_new: bool = False  # whether the run did not exist yet

  def open(self, *, is_patient: bool = False) -> SealedExchange:
    """Opens the exchange. A patient one retries for `live.start_deadline_s`."""
    live = self.config.live
    options = exchanges.store_options(live)
    if is_patient:
      options["deadline_s"] = max(live.store_deadline_s, live.start_deadline_s)
    return exchanges.open_exchange(self.url, self.key, **options)

  @property
  def syncer_flags(self) -> list[str]:
    """The flags that bring a syncer to the run."""
    flags = [f"--workdir={self.workdir}", f"--exchange={self.url}"]
    return flags + ([f"--run_key_file={self.key.source}"] if self.key else [])


def find(
  place: str,
  workdir: str | pathlib.Path | None,
  run_key_file: str | None,
  settings: Settings,
  describe_model: Callable[[Config], object] | None = None,
) -> tuple[RunLocation, SealedExchange]:
  """Checks the place and the settings, and opens the run; `ConfigError`.

  For a new run, `describe_model` returns the shapes of its tensors.
  """
  config, is_url = new_config(settings), "://" in place
  if not is_url:
    folders.refuse_remote(place, "place")
  folders.refuse_remote(workdir or "", "workdir")
  key = None if run_key_file is None else exchanges.read_key(run_key_file)
  folder = pathlib.Path(workdir or place).absolute()
  home = None if is_url else pathlib.Path(place).absolute()
  url = (
    workdir_lib.exchange_url(home, "") if home else _find_url(place, workdir)
  )
  exchange = RunLocation(config, folder, url, key).open()
  settings_lib.report_server(url, announce)
  started = stored_run.has_run(exchange)
  if home is None or home.resolve() != folder.resolve():
    if home is not None and (home / RESOLVED).exists():
      workdir_lib.check_run(home, exchange)
    folder = workdir_of(place if is_url else url, workdir, exchange)
  workdir_lib.claim(folder, exchange)
  exchanges.check_exchange(exchange, config.live)
  if started:
    config = stored_run.config_of_run(folder, exchange)
    own = folder if is_url or workdir else None  # Others write to the place.
    config = continue_config(config, folder, exchange, settings, trusted=own)
    return RunLocation(config, folder, url, key, settings), exchange
  given, shared = config, share_settings(exchange, settings, new_config)
  config = new_config(shared)
  # The workdir's config must be right at once: a peer's syncer may read it.
  if describe_model and (tensors := describe_model(config)):
    config = fit_fragments(config, shared, tensors)
    config = space_full_versions(config, flatten(shared), tensors)
  consent.require(config, None, given, how=_CONSENT)
  if derived := notices.describe(config):
    announce(derived)
  with WRITING:
    config = resolving.settle_config(folder, config, started=False)
  return RunLocation(config, folder, url, key, settings, is_new=True), exchange


def continue_config(
  stored: Config,
  folder: pathlib.Path,
  exchange: SealedExchange,
  settings: Settings,
  *,
  was_new: bool = False,
  trusted: pathlib.Path | None = None,
) -> Config:
  """Settles the config of an existing run, with the settings that are passed.

  If the run `was_new` to this script, the workdir's config was only a proposal.
  The config in a `trusted` workdir counts as the user's consent.
  """
  given = new_config(settings)
  # Another script may have changed what this workdir remembers.
  launched = steerable.values_of(stored_run.launched_config(exchange))
  base = steerable.with_values(stored, launched)
  config = resolver.resolve(base.to_dict(), settings, resolver.StoredRun(base))
  consent.require(config, trusted, given, how=_CONSENT)
  config_lib.check_resumable(stored, config)
  with WRITING:
    return resolving.settle_config(folder, config, started=not was_new)


def request_changes(
  exchange: SealedExchange, config: Config, settings: Settings
) -> None:
  """Asks the run for the limits and schedules that a script was passed."""
  passed = flatten(settings).keys() & set(steerable.KEYS)
  if not passed or config.program != config_lib.OWN_LOOP:
    return
  launched = stored_run.launched_config(exchange)
  config = steerable.with_values(launched, steerable.values_of(config, passed))
  newest = run_calls(startup.find_newest(make_schedule(config.sync)), exchange)
  where = config, newest.genesis, newest.commit, uuid.uuid4().hex
  run_calls(steering.resume(*where, only=passed), exchange)


def _find_url(place: str, given: str | pathlib.Path | None) -> str:
  """The exchange's URL. The run of an earlier release keeps its server."""
  digest, *folders = _name_workdirs(place, given)
  for folder in folders:
    owner = folder / _OWNER
    if owner.read_text() == digest if owner.exists() else given:
      return workdir_lib.exchange_url(folder, place)
  return place


def _name_workdirs(
  url: str, given: str | pathlib.Path | None
) -> tuple[str, pathlib.Path, pathlib.Path]:
  """A URL's digest, its workdir, and the one for when another URL has that."""
  parts = urllib.parse.urlsplit(url)
  parts = parts._replace(path=parts.path.rstrip("/"))
  digest = hashlib.sha256(parts.geturl().encode()).hexdigest()
  name = parts.path.rpartition("/")[2].lstrip(".") or parts.netloc or "run"
  first = pathlib.Path(given or f"runs/{name}").absolute()
  second = (first if given else first.parent) / f"{name}-{digest[:12]}"
  return digest, first, second


def workdir_of(
  url: str, given: str | pathlib.Path | None, exchange: SealedExchange
) -> pathlib.Path:
  """Claims a workdir that no other URL has; `ConfigError`."""
  digest, first, folder = _name_workdirs(url, given)
  is_owned = (first / _OWNER).exists()
  if given and not is_owned:  # It may well be that of the run's launcher.
    workdir_lib.claim(first, exchange)
  is_free = is_owned or given or _may_be_of(first, exchange)
  if is_free and _claim(first, digest):
    return first
  if given:
    logger.warning(
      "the workdir %s belongs to another URL, so %s is used", first, folder
    )
  if not _claim(folder, digest):
    raise ConfigError(f"{folder} belongs to another URL. Name a new workdir.")
  return folder


def _may_be_of(folder: pathlib.Path, exchange: SealedExchange) -> bool:
  """Whether a folder that nobody has claimed is new, or fits this run."""
  try:
    folders.refuse_foreign(folder)
    workdir_lib.check_run(folder, exchange)
    if (folder / RESOLVED).exists():
      stored = stored_run.read_start(exchange)[1]
      config_lib.check_resumable(stored, read_config(folder))
  except ConfigError:
    return False
  return True


def _claim(folder: pathlib.Path, digest: str) -> bool:
  folder.mkdir(parents=True, exist_ok=True)
  path = folder / _OWNER
  try:
    with path.open("x") as file:
      file.write(digest)
  except FileExistsError:
    for _ in range(100):  # its creator may not have written it yet
      if path.stat().st_size:
        break
      time.sleep(0.02)
  return path.read_text() == digest

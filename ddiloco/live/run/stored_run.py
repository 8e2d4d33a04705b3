"""Reads a run's config and state from its exchange, to start or resume it."""

import json
import pathlib
import uuid

from ddiloco import config as config_lib
from ddiloco.config import (
  Config,
  ConfigError,
  migrate,
  recipe,
  steerable,
)
from ddiloco.engine import objects, steering
from ddiloco.engine.ports import run_calls
from ddiloco.engine.records import read_record
from ddiloco.live.run.monitor import Monitor
from ddiloco.protocol import course, keys, messages, numbering
from ddiloco.protocol.messages import Commit
from ddiloco.report.run import read_first
from ddiloco.report.workdir import RESOLVED, read_config
from ddiloco.store.interface import ExchangeError
from ddiloco.store.sealing import (
  SealedExchange,
)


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
  assert first.genesis is not None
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
  assert first.genesis is not None
  changes = course.of(read_newest(exchange, config) or first).changes
  launched = course.launched(first.genesis, changes)
  return steerable.with_values(config, launched)


def read_newest(exchange: SealedExchange, config: Config) -> Commit | None:
  """The newest commit that can be read."""
  monitor = Monitor(exchange, config)
  monitor.poll()
  return monitor.view.commit


def request_changes(exchange: SealedExchange, config: Config) -> list[str]:
  """Requests what a config changes about a run, before its learners start.

  While a syncer holds the lease, this is left to the syncer that gets it next:
  a command that is started by mistake must not steer a running run. Returns
  sentences about the config's values that steering overrides.
  """
  lease = read_record(messages.Lease, exchange.get(keys.lease(0)))
  if (lease and lease.pid) or (newest := read_newest(exchange, config)) is None:
    return []
  first, started = read_start(exchange)
  assert first.genesis is not None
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

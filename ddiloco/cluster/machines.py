"""Lets several machines share a run, each with its own `ddiloco local`.

Each machine runs some of the learners, an evaluator, and syncers that are all
standbys. The lease decides which syncer merges, so no machine is special, and
the launchers never talk to each other.

A launcher refuses to disturb the others: it starts no learner that is training
elsewhere, and brings no other settings into a run that is going on. Both
refusals need a sign of life, because the records of a machine that has died
stay in the exchange. Launchers that start at the same moment see no such sign.
The one whose syncer gets the lease then decides the settings, and the learner
that joins last keeps its ID.

A machine performs the `--faults` of its own learners and its own syncer, and
ignores those of other learners.
"""

import contextlib
import pathlib
import time
from collections.abc import Collection, Sequence

from ddiloco.config import Config, ConfigError, differences, migrate, sources
from ddiloco.config.keys import KEYS, shown
from ddiloco.config.types import WIRE_FORMAT
from ddiloco.engine.records import read_record
from ddiloco.live.children import Journal
from ddiloco.live.log import logger
from ddiloco.live.run import stored_run
from ddiloco.live.run.monitor import View
from ddiloco.protocol import keys, tape
from ddiloco.protocol.messages import Lease, Member
from ddiloco.report import peers
from ddiloco.store.interface import ExchangeError
from ddiloco.store.sealing import SealedExchange

_DIFFERENCES_SHOWN = 5
_LOOK_EVERY_S = 0.5


def parse_learners(text: str, config: Config) -> tuple[int, ...]:
  """Returns the IDs that `--learners` names, or raises `ConfigError`."""
  words, count = [x.strip() for x in text.split(",")], config.learners.count
  if not all(word.isdecimal() and len(word) < 10 for word in words):
    raise ConfigError(
      f"--learners={text}: name the IDs of this machine's learners, such as "
      "--learners=0 or --learners=2,3."
    )
  learners = tuple(sorted(map(int, words)))
  if len(set(learners)) < len(learners):
    raise ConfigError(f"--learners={text} names a learner twice.")
  if learners[-1] >= count:
    raise ConfigError(
      f"--learners={text} names learner {learners[-1]}, but learners.count = "
      f"{count}, so the IDs are 0 to {count - 1}. For more learners, give "
      f"every machine --config.learners.count={learners[-1] + 1}."
    )
  return learners


def describe(config: Config, learners: Sequence[int]) -> str:
  """Says which learners this machine runs, and which it does not."""
  others = [i for i in range(config.learners.count) if i not in learners]
  text = f"this machine runs {name_learners(learners)}"
  if others:
    text += f", and leaves {name_learners(others)} to other machines"
  return text


def name_learners(learners: Sequence[int]) -> str:
  """Returns "learner 1" or "learners 1, 2"."""
  noun = "learner" if len(learners) == 1 else "learners"
  return f"{noun} {', '.join(map(str, learners))}"


# --- Learners -----------------------------------------------------------------


def check_learners(
  exchange: SealedExchange,
  config: Config,
  workdir: pathlib.Path,
  learners: Collection[int],
) -> None:
  """Raises `ConfigError` if one of these learners is training elsewhere."""
  started = {line.get("pid") for line in Journal(workdir).lines("start")}

  def is_rival(peer: peers.Peer) -> bool:
    member = peer.record
    if not isinstance(member, Member) or member.learner not in learners:
      return False
    # The learner of a launcher that was killed here may still be saving.
    is_own = peers.is_here(member) and member.pid in started
    return peer.format == WIRE_FORMAT and not is_own

  if any(map(is_rival, peers.list_unfinished(exchange))):
    logger.info("start-up: checking that the learners run nowhere else")
    rival = peers.find_active(exchange, config.live.dead_after_s, is_rival)
    if rival and rival.record:
      raise ConfigError(
        f"{rival.who} is already training in {exchange.url}: process "
        f"{rival.record.pid} on {rival.record.host}. Stop it first, or give "
        "each machine its own IDs with --learners."
      )


# --- Settings -----------------------------------------------------------------


def check_settings(exchange: SealedExchange, config: Config) -> None:
  """Raises `ConfigError` if a machine with this config cannot join the run.

  Settings that a resume may change are refused only while the run is going on.
  """
  _check_fixed_keys(exchange, config)
  changes = _compare_with_syncer(exchange, config)
  if changes and peers.find_active(exchange, config.live.dead_after_s):
    raise _refuse_while_running(exchange, changes)


def check_finished(exchange: SealedExchange, config: Config) -> None:
  """Raises `ConfigError` if a run has finished with other settings."""
  if changes := _compare_with_syncer(exchange, config):
    raise ConfigError(
      f"the run in {exchange.url} is over, and had other settings: "
      f"{_join(changes)}. Give every machine the same config."
    )


def _compare_with_syncer(
  exchange: SealedExchange, config: Config
) -> dict[str, str]:
  lease = read_record(Lease, exchange.get(keys.lease(0)))
  theirs = _read_config(exchange, lease) if lease else None
  return _list_changes(theirs, config) if theirs else {}


class SettingsCheck:
  """Repeats `check_settings` for a syncer that started at the same time."""

  def __init__(self, exchange: SealedExchange, config: Config) -> None:
    self._exchange, self._config = exchange, config
    self._first: Lease | None = None  # Its holder may have died long ago.
    self._has_fixed_keys = self._is_done = False
    self._due_s = 0.0

  def look(self, view: View) -> None:
    """Raises `ConfigError` if the first active syncer has other settings."""
    lease = view.leases.get(0)
    self._first = self._first or lease
    if self._is_done or view.commit is None or time.monotonic() < self._due_s:
      return
    self._due_s = time.monotonic() + _LOOK_EVERY_S
    with contextlib.suppress(ExchangeError):
      if not self._has_fixed_keys:
        _check_fixed_keys(self._exchange, self._config)
        self._has_fixed_keys = True
      if lease is None or not lease.pid or lease == self._first:
        return
      if theirs := _read_config(self._exchange, lease):
        self._is_done = True
        if changes := _list_changes(theirs, self._config):
          raise _refuse_while_running(self._exchange, changes)


def _check_fixed_keys(exchange: SealedExchange, config: Config) -> None:
  changes = _list_changes(stored_run.read_start(exchange)[1], config)
  fixed = {
    key: text
    for key, text in changes.items()
    if key not in KEYS or not KEYS[key].resumable
  }
  if fixed:
    raise ConfigError(
      f"the run in {exchange.url} has other settings, which cannot change: "
      f"{_join(fixed)}. Give every machine the same config. For a separate "
      "run, use another --exchange and --workdir."
    )


def _refuse_while_running(
  exchange: SealedExchange, changes: dict[str, str]
) -> ConfigError:
  return ConfigError(
    f"the run in {exchange.url} is going on with other settings: "
    f"{_join(changes)}. Give every machine the same config. To change it, "
    "stop all machines first, or use ddiloco steer."
  )


def _read_config(exchange: SealedExchange, lease: Lease) -> Config | None:
  """The config of a lease's holder; None until it has begun its event log."""
  item = exchange.get(keys.tape(tape.SYNCER, lease.epoch, 0))
  try:
    header = item and tape.decode_segment(item.value).header
    return migrate.parse_stored(header.config) if header else None
  except ValueError:  # A damaged log proves nothing.
    return None


def _list_changes(theirs: Config, ours: Config) -> dict[str, str]:
  """Describes each key on which machines must agree, and these do not."""
  changes = differences(theirs, ours)
  if ours.sync.keep_progress is None:  # The run's own value holds.
    changes.pop("sync.keep_progress", None)
  return {
    key: f"{key} = {shown(new)} (the run has {shown(old)})"
    for key, (old, new) in changes.items()
    if key not in (*peers.MACHINE_KEYS, *sources.RECORDS)
  }


def _join(changes: dict[str, str]) -> str:
  texts = list(changes.values())
  more = len(texts) - _DIFFERENCES_SHOWN
  listed = "; ".join(texts[:_DIFFERENCES_SHOWN])
  return f"{listed}; and {more} more" if more > 0 else listed

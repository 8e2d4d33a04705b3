"""A run's whole history, read strictly from its tapes: what a replay replays.

A report reads tapes as far as they go; here nothing that matters may be
missing. Nothing in this module needs JAX: what it reads decides how JAX is
set up.

A replay from a snapshot is refused if a learner later restarted with a
checkpoint from before that snapshot. A restored run is replayed from the
snapshot that it came from.
"""

import dataclasses
import json
from typing import NamedTuple

from ddiloco import config as config_lib
from ddiloco.config import Config, ConfigError, migrate
from ddiloco.config.types import WIRE_FORMAT
from ddiloco.engine import objects, snapshots
from ddiloco.engine.ports import run_calls
from ddiloco.protocol import course, formats, keys, messages, tape, wire
from ddiloco.protocol.learner_options import Resumed
from ddiloco.protocol.learner_types import Joined
from ddiloco.protocol.messages import Commit, Genesis
from ddiloco.protocol.rules import Stop
from ddiloco.protocol.schedule import make_schedule
from ddiloco.protocol.snapshots import LearnerSnapshot, restored
from ddiloco.protocol.syncer_types import Opened
from ddiloco.report import numbering
from ddiloco.report.run import read_first
from ddiloco.report.stored_logs import Exchange
from ddiloco.report.tapes import LifeKeys, TapeReader, find_lives
from ddiloco.sim.histories import read_snapshot


class BadTape(ConfigError):
  """A tape cannot be replayed; the message says which, why, and the remedy."""


class Differs(Exception):
  """A replay differs from the run; the argument is replay.json's mismatch."""


class Shape(NamedTuple):
  """The properties of a process by which XLA chooses the order of sums."""

  backend: str
  threads: int
  devices: int


@dataclasses.dataclass(frozen=True)
class Life:
  """One life of an actor: its header and all its records."""

  learner: int | None  # None: the syncer
  incarnation: int
  name: str
  header: tape.Header
  config: Config
  records: tuple[tape.Record, ...]

  @property
  def shape(self) -> Shape:
    """The shape of the process it ran in."""
    header = self.header
    return Shape(header.backend, header.threads, header.devices)

  @property
  def died(self) -> bool:
    """Whether it ended before it was told to stop."""
    return not any(isinstance(x, Stop) for x in self.records[-1].commands)


@dataclasses.dataclass(frozen=True)
class Base:
  """The snapshot that a replay begins with, instead of a program's init."""

  commit: Commit  # the one it is of, in the run that is replayed
  fragments: list[tuple[bytes, bytes]]  # parameters, outer state
  learners: dict[int, tuple[LearnerSnapshot, bytes]]
  within: bool  # it was taken in this run, in the middle of its tapes


@dataclasses.dataclass(frozen=True)
class History:
  """Everything the tapes of a run tell."""

  genesis: Genesis
  config: Config  # of the run's start
  first: Commit
  newest: Commit
  lives: tuple[Life, ...]
  base: Base | None = None

  @property
  def start(self) -> Commit:
    """The commit that a replay begins with."""
    return self.base.commit if self.base else self.first

  @property
  def shapes(self) -> list[Shape]:
    """The different process shapes of its lives, ascending."""
    return sorted({life.shape for life in self.lives})


def load(exchange: Exchange, since: int | None = None) -> History:
  """Reads a run; `BadTape` or another `ConfigError` if it cannot be replayed.

  From its start, or `since` the round of one of its snapshots.

  A run that is still under way is read up to its newest commit: first that
  commit, then the learners' tapes, then the syncer's, so that whatever one
  of them saw is on the tapes that are read after it.
  """
  first = read_first(exchange, "this exchange")
  genesis = first.genesis
  started = _parsed(genesis.config, "the run")
  schedule, known = make_schedule(started.sync), objects.first_round(first)
  t = run_calls(objects.newest_round(schedule, known), exchange)
  newest = _commit(exchange, t)
  base = None
  if since is not None:
    prefix = keys.snapshot(_find_snapshot(exchange, newest, since))
    base = _base(exchange, prefix, first, newest, within=True)
  elif genesis.origin is not None:
    base = _base(exchange, keys.ORIGIN, first, newest, within=False)
  lives = [
    _read(exchange, life, first.run_id, started)
    for life in reversed(find_lives(exchange))
  ]
  if base and base.within and base.commit.stored is None:
    # This release took the snapshot, so the logs of others had ended by then.
    lives = [life for life in lives if life.header.format == WIRE_FORMAT]
  return History(genesis, started, first, newest, tuple(lives[::-1]), base)


def check_format(history: History) -> None:
  """Raises `BadTape` if another release wrote one of the event logs."""
  numbers = sorted({life.header.format for life in history.lives})
  if len(numbers) > 1:
    raise BadTape(
      "the event logs of this run have "
      f"{' and '.join(map(formats.described, numbers))}, and each release "
      "replays only its own format. Pass --from_round with a snapshot that "
      "this release took."
    )
  if numbers and numbers[0] != WIRE_FORMAT:
    raise BadTape(
      f"the event logs of this run have {formats.described(numbers[0])}, and "
      "each release replays only its own format. Replay it with ddiloco "
      f"{formats.RELEASES[numbers[0]]}."
    )


def _find_snapshot(exchange: Exchange, newest: Commit, round_: int) -> int:
  """The global step of a round's snapshot, whether or not there is one."""
  steps = numbering.find_steps(course.of(newest), round_, round_)
  if len(steps) == 1:
    return steps.start
  complete = snapshots.complete_rounds(exchange.list(keys.SNAPSHOTS))
  return next((t for t in complete if t in steps), steps.start)


def _base(
  exchange: Exchange,
  prefix: str,
  first: Commit,
  newest: Commit,
  *,
  within: bool,
) -> Base:
  """A snapshot of this run, or the one it was restored from."""
  try:
    manifest, fragments, states = read_snapshot(exchange, prefix)
  except ValueError as error:
    steps = snapshots.complete_rounds(exchange.list(keys.SNAPSHOTS))
    rounds = numbering.count_all(course.of(newest), steps)
    raise BadTape(
      f"a replay cannot begin with {prefix}: {error}. The run has complete "
      f"snapshots of rounds {', '.join(map(str, rounds)) or '(none)'}."
    ) from error
  commit = manifest.commit
  if not within:
    commit = restored(manifest, first.run_id, first.digest)
  pairs = zip(manifest.learners, states, strict=True)
  learners = {header.state.learner: (header, data) for header, data in pairs}
  return Base(commit, fragments, learners, within)


def _commit(exchange: Exchange, t: int) -> Commit:
  try:
    return messages.decode(Commit, exchange.get(keys.commit(t)).value)
  except wire.WireError as error:
    raise BadTape(f"{keys.commit(t)} is damaged: {error}") from error


def _parsed(config: str, whose: str) -> Config:
  try:
    return migrate.parse_stored(config)
  except ValueError as error:
    raise BadTape(
      f"this release cannot read the config of {whose} ({error}). Replay it "
      "with the release that it was made with."
    ) from error


def _read(
  exchange: Exchange, where: LifeKeys, run_id: str, started: Config
) -> Life:
  warnings: list[str] = []
  reader = TapeReader(exchange, where, warnings)
  header, records = reader.header, tuple(reader.records())
  if warnings:
    raise BadTape(
      f"{warnings[0]}, and a replay needs all of it. The log was truncated, "
      "edited or written by another release: restore it from a copy of the "
      "exchange."
    )
  if header.run_id != run_id:
    raise BadTape(
      f"event log of {where.name} belongs to run {header.run_id}, but the "
      f"exchange holds run {run_id}. Replay a run from its own exchange."
    )
  config = _config(where, header, started)
  if records and not isinstance(records[0].event, Joined | Resumed | Opened):
    kind = type(records[0].event).__name__
    raise BadTape(
      f"event log of {where.name} begins with {kind}: it was edited."
    )
  return Life(
    where.learner, where.incarnation, where.name, header, config, records
  )


def _config(where: LifeKeys, header: tape.Header, started: Config) -> Config:
  config = _parsed(header.config, f"the event log of {where.name}")
  # Of the stored text: this release may have keys that the tape's had not.
  values = json.loads(header.config)
  if "sources" in values:
    values["sources"] = ""  # as in `Config.digest`
  stored = json.dumps(values, sort_keys=True)
  digest = wire.sha256(stored.encode())
  if digest != header.config_sha256:
    raise BadTape(
      f"event log of {where.name} names config {header.config_sha256[:12]}, "
      f"but holds {digest[:12]}: it was edited."
    )
  try:
    config_lib.check_resumable(started, config)
  except ConfigError as error:
    raise BadTape(
      f"event log of {where.name} was recorded with a config that differs "
      f"from the run's: {error}"
    ) from error
  return config

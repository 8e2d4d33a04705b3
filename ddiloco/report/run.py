"""One run, read from its exchange and workdir."""

import dataclasses
import itertools
import json
import pathlib
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from ddiloco import config as config_lib
from ddiloco.config import Config, ConfigError
from ddiloco.protocol import keys, ledger, messages, wire
from ddiloco.protocol.messages import Commit, Member
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.rules import COMPLETED, Rules, make_rules
from ddiloco.report import _format4
from ddiloco.report import workdir as workdir_lib
from ddiloco.report.lives import LearnerLife, Life, SyncerLife, SyncerRecords
from ddiloco.report.tapes import Exchange, TapeReader, find_lives
from ddiloco.report.workdir import Session, merges
from ddiloco.types import Status

SYNCER = "syncer"  # what its row is called in charts and traces


class NoRun(ConfigError):
  """There is no run to report on, or none that can be read."""


@dataclasses.dataclass
class Run:
  """What all reports are computed from."""

  first: Commit
  config: Config  # of the run's start
  learners: dict[int, list[LearnerLife]]  # lives, ascending
  syncer: SyncerRecords
  sessions: list[Session]
  evaluations: list[dict[str, Any]]
  changes: dict[str, tuple[Any, Any]]  # of a resumed run's config
  warnings: list[str]
  verdicts: ledger.Verdicts
  status: Status
  reason: str  # why it ended, as the launcher said
  # Why rounds leave out a learner, as its last heartbeat said.
  unheard: dict[int, str]

  def hits(self) -> Iterator[tuple[int, str, Any]]:
    """Faults that took effect: when, in Unix ns, whose row, and what."""
    for session in self.sessions:
      for line in session.faults:
        if line["took_effect"]:
          who = str(line.get("who", ""))
          at_ns = session.fault_ns(line, self.syncer.rounds)
          yield at_ns, SYNCER if merges(who) else who, line.get("fault")

  def died(self, life: LearnerLife) -> bool:
    """Whether a life ended before the run did, however it ended."""
    if self.learners[life.learner][-1] is not life:
      return True
    lives = (*self.syncer.lives, *itertools.chain(*self.learners.values()))
    missing = self.status is Status.COMPLETED or life.process.failed
    return self.ended_early(life, missing, max(x.last_ns for x in lives))

  def ended_early(self, life: LearnerLife, missing: bool, end_ns: int) -> bool:
    """Whether a last life ended before `end_ns`; `missing`: it surely did.

    Unless it was there when the run came to its end.
    """
    dead_after_ns = config_lib.seconds_to_ns(self.config.live.dead_after_s)
    silent = end_ns - life.last_ns > dead_after_ns
    return life.stopped != COMPLETED and (missing or silent)

  def traffic(self) -> tuple[Counter[int], Counter[int]]:
    """(up, down): bytes by the round they belong to.

    Up is every answer written, down every version fetched. A life starts with
    the model: that counts in full, although some of it may come as encoded
    steps.
    """
    up, down = Counter(), Counter()
    model_bytes = sum(f.params_bytes for f in self.first.fragments)
    for life in itertools.chain(*self.learners.values()):
      up.update(life.sent_bytes)
      down.update(life.fetched_bytes)
      if life.joined_ns:
        down[life.joined_round] += model_bytes
    return up, down

  def evaluated_ns(self) -> list[int]:
    """When the model of each evaluation was committed. Unix ns."""
    times = {t: round_.committed_ns for t, round_ in self.syncer.rounds.items()}
    times[0] = self.sessions[0].started_ns if self.sessions else 0
    return [times.get(e["round"]) or e["unix_ns"] for e in self.evaluations]


def load(exchange: Exchange, workdir: pathlib.Path) -> Run:
  """Reads a run; `NoRun` if there is none."""
  warnings: list[str] = []
  first = read_first(exchange, workdir)
  try:
    config = config_lib.from_dict(json.loads(first.genesis.config))
  except ValueError as error:
    raise NoRun(
      f"the run's config is not one that this release reads ({error}). Use the "
      "release that the run was made with."
    ) from error
  # What answers hold is no matter here.
  rules = make_rules(config, run_id=first.run_id, layout="", answer_bytes=())
  sessions = workdir_lib.read_sessions(workdir, warnings)
  syncer, learners = _read_tapes(exchange, rules, sessions, warnings)
  _read_commits(exchange, syncer, warnings)
  lives = [*syncer.lives, *itertools.chain(*learners.values())]
  sessions = sessions or _sessions_of_tapes(lives)
  for life in lives:
    begun = sum(session.started_ns <= life.started_ns for session in sessions)
    life.session = max(begun - 1, 0)
  status, reason = _status(sessions, syncer)
  if sessions:
    sessions[-1].status = status
  try:
    newest = workdir_lib.read_config(workdir)
  except (ConfigError, OSError):  # roles may have been started by hand
    newest = config
  return Run(
    first=first,
    config=config,
    learners=learners,
    syncer=syncer,
    sessions=sessions,
    evaluations=workdir_lib.read_evaluations(workdir, warnings),
    changes=config_lib.differences(config, newest),
    warnings=warnings,
    verdicts=_verdicts(syncer, itertools.chain(*learners.values())),
    status=status,
    reason=reason,
    unheard=_unheard(exchange),
  )


def read_first(exchange: Exchange, where: pathlib.Path | str) -> Commit:
  """Commit 0, which has the run's genesis; `NoRun` if there is none."""
  item = exchange.get(keys.commit(0))
  if item is None:
    raise NoRun(
      f"there is no run in {where} (its exchange has no commit 0). Name the "
      "workdir of a run that has started, and its --exchange if that is not "
      "in the workdir."
    )
  try:
    return messages.decode(Commit, item.value)
  except wire.WireError as error:
    raise NoRun(f"commit 0 of the run is damaged: {error}") from error


# --- Tapes and commits ------------------------------------------------------


def _read_tapes(
  exchange: Exchange, rules: Rules, sessions: list[Session], warnings: list[str]
) -> tuple[SyncerRecords, dict[int, list[LearnerLife]]]:
  syncer, learners = SyncerRecords(rules), {}
  processes = [p for session in sessions for p in session.processes]
  completion = _format4.Completion(rules)
  for life in find_lives(exchange):
    reader = TapeReader(exchange, life, warnings)
    if reader.header is None:
      continue
    if reader.header.format == 4:
      reader._complete = completion.completed
    if reader.header.run_id != rules.run_id:
      warnings.append(f"tape of {life.name} belongs to another run; left out")
    elif life.learner is None:
      syncer.lives.append(SyncerLife(reader, processes, syncer))
    else:
      lives = learners.setdefault(life.learner, [])
      lives.append(LearnerLife(reader, processes))
  return syncer, learners


def _read_commits(
  exchange: Exchange, syncer: SyncerRecords, warnings: list[str]
) -> None:
  """Fills in what no tape tells."""
  listed = {
    t: key
    for key in exchange.list(keys.COMMITS)
    if (t := keys.commit_round(key))
  }
  syncer.committed = max([syncer.committed, *listed])

  def read(t: int) -> bytes | None:
    item = exchange.get(listed[t]) if t in listed else None
    return None if item is None or item.value == SWEPT else item.value

  read(syncer.committed)  # The exchange refuses one of a newer release.
  for round_ in syncer.undecided:
    commit, t = round_.commit, round_.commit.round
    won = t <= syncer.committed
    if (stored := read(t)) is not None:
      won = wire.sha256(stored) == commit.sha256
    if won and not (t in syncer.rounds and syncer.rounds[t].committed_ns):
      syncer.rounds[t] = round_
      syncer.took_effect(t, commit.refused)
  for t in sorted(listed.keys() - syncer.rounds.keys()):
    if (data := read(t)) is not None:
      try:
        syncer.take_commit(messages.decode(Commit, data))
      except wire.WireError as error:
        warnings.append(f"{listed[t]} is damaged: {error}")
  syncer.rounds = dict(sorted(syncer.rounds.items()))


def _unheard(exchange: Exchange) -> dict[int, str]:
  reasons = {}
  for life in keys.newest_lives(exchange.list(keys.MEMBERS)).items():
    item = exchange.get(keys.member(*life))
    try:
      member = item and messages.decode(Member, item.value)
    except wire.WireError:
      continue  # garbage says nothing
    if member and member.unheard:
      reasons[life[0]] = member.unheard
  return reasons


def _verdicts(
  syncer: SyncerRecords, lives: Iterable[LearnerLife]
) -> ledger.Verdicts:
  """The syncer's verdicts; where its tapes are gone, what learners saw."""
  committed, counted = syncer.committed, {}
  for life in lives:
    committed = max([committed, *life.counted])
    for t, attempt in life.counted.items():
      if attempt:
        counted[t, life.learner, life.incarnation] = attempt
  for round_ in syncer.rounds.values():
    counted |= {answer[:3]: answer.attempt for answer in round_.counted}
  return ledger.Verdicts(
    committed=committed,
    counted=counted,
    refused=syncer.refused,
    seen=syncer.seen | syncer.refused.keys(),
  )


# --- Sessions ---------------------------------------------------------------


def _sessions_of_tapes(lives: Iterable[Life]) -> list[Session]:
  """Sessions of roles started by hand: one ends when all lives stopped."""
  sessions: list[Session] = []
  last_ns, all_stopped = 0, False
  for life in sorted(lives, key=lambda life: life.started_ns):
    if not sessions or (all_stopped and life.started_ns > last_ns):
      sessions.append(Session(life.started_ns))
      all_stopped = True
    last_ns = max(last_ns, life.last_ns)
    all_stopped = all_stopped and bool(life.stopped)
  return sessions


def _status(
  sessions: list[Session], syncer: SyncerRecords
) -> tuple[Status, str]:
  if sessions and sessions[-1].status in list(Status):
    return Status(sessions[-1].status), sessions[-1].reason
  newest = {life.shard: life.stopped for life in syncer.lives}
  if COMPLETED in newest.values():
    return Status.COMPLETED, ""
  return Status.STOPPED, syncer.lives[-1].stopped if syncer.lives else ""

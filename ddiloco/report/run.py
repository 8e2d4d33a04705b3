"""One run, read from its exchange and workdir."""

import dataclasses
import itertools
import pathlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from ddiloco import config as config_lib
from ddiloco.config import OWN_LOOP, Config, ConfigError, migrate
from ddiloco.config.types import Refusal, Status
from ddiloco.protocol import course as course_lib
from ddiloco.protocol import formats, keys, ledger, messages, wire
from ddiloco.protocol import search as search_lib
from ddiloco.protocol.cores import find_shortage
from ddiloco.protocol.coverage import Coverage, read_coverage
from ddiloco.protocol.messages import Commit, Course, Lease, Member
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.rules import COMPLETED, Rules, make_rules
from ddiloco.protocol.schedule import Schedule
from ddiloco.report import (
  numbering,
  old_formats,
  peers,
  same_batches,
  stored_logs,
)
from ddiloco.report import workdir as workdir_lib
from ddiloco.report.lives import LearnerLife, Life, SyncerLife, SyncerRecords
from ddiloco.report.stored_logs import Exchange, Window, get_first_round
from ddiloco.report.tapes import TapeReader, open_all
from ddiloco.report.workdir import Session, merges

SYNCER = "syncer"  # what its row is called in charts and traces
_COMMITS_AT_ONCE = 64
_Lives = tuple[SyncerRecords, dict[int, list[LearnerLife]]]
# Reads a run's lives: (rules, the round it began at, sessions, warnings).
_Read = Callable[[Rules, int, list[Session], list[str]], _Lives]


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
  window: Window | None = None  # that its steps and rounds are limited to
  # As the newest commit counts them, like `stop.tokens` and evaluations.
  tokens: int | None = None
  course: Course = Course()  # of the newest commit
  coverage: Coverage | None = None  # of the training data
  restorable: tuple[int, ...] = ()  # rounds of snapshots and restore points
  shortage: str = ""  # how many cores the newest syncer needs, if it lacks any

  def hits(self) -> Iterator[tuple[int, str, Any]]:
    """Faults that took effect: when, in Unix ns, whose row, and what."""
    rounds = self.syncer.rounds
    if self.course.warmup:  # A fault begins at the first commit of its round.
      numbers = numbering.count_all(self.course, list(rounds)).tolist()
      rounds = dict(reversed([*zip(numbers, rounds.values(), strict=True)]))
    for session in self.sessions:
      for line in session.faults:
        if line["took_effect"]:
          who = str(line.get("who", ""))
          at_ns = session.fault_ns(line, rounds)
          if self.window is None or self.window.bounds.holds(at_ns):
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
    return [
      times.get(numbering.get_global_step(e)) or e["unix_ns"]
      for e in self.evaluations
    ]


def load(exchange: Exchange, workdir: pathlib.Path) -> Run:
  """Reads a whole run, however long it is; `NoRun` if there is none."""
  return load_with(exchange, workdir, make_full_reader(exchange))


def read_start(
  exchange: Exchange, workdir: pathlib.Path
) -> tuple[Commit, Config]:
  """Commit 0 and the config that the run began with; raises `NoRun`."""
  first = read_first(exchange, workdir)
  try:
    config = migrate.parse_stored(first.genesis.config)
  except ValueError as error:
    raise NoRun(
      f"the run's config is not one that this release reads ({error}). Use the "
      "release that the run was made with."
    ) from error
  return first, config


def load_with(exchange: Exchange, workdir: pathlib.Path, read: _Read) -> Run:
  """Reads a run, taking its lives from `read`."""
  warnings: list[str] = []
  first, config = read_start(exchange, workdir)
  # What answers hold is no matter here.
  rules = make_rules(config, run_id=first.run_id, layout="", answer_bytes=())
  sessions = workdir_lib.read_sessions(workdir, warnings)
  syncer, learners = read(rules, get_first_round(first), sessions, warnings)
  lives = [*syncer.lives, *itertools.chain(*learners.values())]
  if is_shared := any(session.is_shared for session in sessions):
    sessions = _sessions_of_machines(sessions, lives)
  sessions = sessions or _sessions_of_tapes(lives)
  for life in lives:
    begun = sum(session.started_ns <= life.started_ns for session in sessions)
    life.session = max(begun - 1, 0)
  status, reason = _status(sessions, syncer)
  if config.program == OWN_LOOP and reason == "SIGTERM":
    reason = _explain_end_of_loops(learners) or reason
  if sessions:
    sessions[-1].status = status
  try:
    newest = workdir_lib.read_config(workdir)
  except ConfigError, OSError:  # roles may have been started by hand
    newest = config
  if status is not Status.COMPLETED and peers.is_running(
    exchange, workdir, sessions, newest.live.dead_after_s
  ):
    status, reason = Status.RUNNING, ""
  verdicts = _verdicts(syncer, itertools.chain(*learners.values()))
  last = read_commit(exchange, verdicts.committed)
  if last and last.health:
    syncer.take_conduct(last.round, last.health.learners)
  course = course_lib.of(last or first)
  changes = config_lib.differences(config, newest)
  for key in peers.MACHINE_KEYS if is_shared else ():
    changes.pop(key, None)  # Another machine may have created the run.
  if first.genesis.origin:  # its genesis has the old run's settings
    told = course_lib.settings(course.changes)
    changes = {key: pair for key, pair in changes.items() if key not in told}
  records = [peer.record for peer in peers.read_peers(exchange)]
  members = [record for record in records if isinstance(record, Member)]
  order = exchange.get(keys.DATA_ORDER)
  if config.program == OWN_LOOP and (
    same := same_batches.find_same_batches(exchange)
  ):
    warnings.append(same.text)
  return Run(
    first=first,
    config=config,
    learners=learners,
    syncer=syncer,
    sessions=sessions,
    evaluations=_evaluations(exchange, first.run_id, workdir, warnings),
    changes=changes,
    warnings=warnings,
    verdicts=verdicts,
    status=status,
    reason=reason,
    unheard={x.learner: x.unheard for x in members if x.unheard},
    coverage=read_coverage(order and order.value, members),
    tokens=last and last.tokens,
    course=course,
    shortage=find_shortage(x for x in records if isinstance(x, Lease)),
    restorable=tuple(
      numbering.count_rounds(course, t)
      for t, _ in keys.list_complete_snapshots(exchange.list(keys.SNAPSHOTS))
    ),
  )


def _evaluations(
  exchange: Exchange, run_id: str, workdir: pathlib.Path, warnings: list[str]
) -> list[dict[str, Any]]:
  """The workdir's evaluations, and those of islands that it lacks."""
  known = workdir_lib.evaluated_rounds(workdir)
  results = stored_logs.read_new(exchange, run_id, known)
  lines = map(stored_logs.to_line, results)
  return workdir_lib.read_evaluations(workdir, warnings, lines)


def read_commit(exchange: Exchange, t: int) -> Commit | None:
  """The commit of round t > 0; None if there is none that can be read."""
  item = exchange.get(keys.commit(t)) if t else None
  return messages.try_decode(Commit, item and item.value)


def read_first(exchange: Exchange, where: pathlib.Path | str) -> Commit:
  """Commit 0, which has the run's genesis; `NoRun` if there is none."""
  item = exchange.get(keys.commit(0))
  if item is None:
    raise NoRun(
      f"there is no run in {where} (its exchange has no commit 0). Name the "
      "workdir of a run that has started, and its --exchange if that is not "
      "in the workdir. If old objects were deleted there, try ddiloco export, "
      "or ddiloco restore --newest."
    )
  try:
    return messages.decode(Commit, item.value)
  except wire.WireError as error:
    raise NoRun(f"commit 0 of the run is damaged: {error}") from error


# --- Tapes and commits ------------------------------------------------------


def make_full_reader(
  exchange: Exchange,
  opened: Sequence[TapeReader] | None = None,
  said: Sequence[str] = (),
) -> _Read:
  """Reads every record; readers that are `opened` already warn in `said`."""

  def read(
    rules: Rules, since: int, sessions: list[Session], warnings: list[str]
  ) -> _Lives:
    readers = open_all(exchange, warnings) if opened is None else opened
    syncer, learners = read_lives(readers, rules, sessions, warnings)
    warnings += said
    read_commits(exchange, syncer, warnings, since, Window())
    return syncer, learners

  return read


def read_lives(
  readers: Iterable[TapeReader],
  rules: Rules,
  sessions: list[Session],
  warnings: list[str],
  syncer_life: type[SyncerLife] = SyncerLife,
  learner_life: type[LearnerLife] = LearnerLife,
) -> _Lives:
  """The lives of the syncer and of each learner on these tapes."""
  syncer, learners = SyncerRecords(rules), {}
  processes = [p for session in sessions for p in session.processes]
  completion = old_formats.Completion(rules)
  for reader in readers:
    life = reader.life
    if not formats.logs_transfers(reader.header.format):
      reader._complete = completion.completed
    if reader.header.run_id != rules.run_id:
      warnings.append(
        f"event log of {life.name} belongs to another run; left out"
      )
    elif life.learner is None:
      syncer.lives.append(syncer_life(reader, processes, syncer))
    else:
      lives = learners.setdefault(life.learner, [])
      lives.append(learner_life(reader, processes))
  return syncer, learners


def find_newest_round(
  exchange: Exchange, schedule: Schedule, known: int
) -> int:
  """The newest commit's round, searched from one that is known to be there."""
  if not known:  # An age limit may have deleted the older commits' keys.
    copies = map(keys.commit_copy_round, exchange.list(keys.COPIES))
    known = max(filter(None, copies), default=0)
  search = search_lib.newest_round(schedule, known)
  rounds = next(search)
  while True:
    stored = stored_logs.read_all(exchange, map(keys.commit, rounds))
    pairs = zip(rounds, stored, strict=True)
    try:
      rounds = search.send([t for t, data in pairs if data is not None])
    except StopIteration as stop:
      if stop.value == known:
        exchange.get(keys.commit(known))  # It refuses one of a newer release.
      return stop.value


def read_commits(
  exchange: Exchange,
  syncer: SyncerRecords,
  warnings: list[str],
  known: int,
  window: Window,
) -> None:
  """Fills in what no tape tells; round `known` is committed."""
  schedule = syncer.rules.schedule
  known = max(known, syncer.committed)
  syncer.committed = find_newest_round(exchange, schedule, known)

  def read(rounds: list[int]) -> list[bytes | None]:
    stored = stored_logs.read_all(exchange, map(keys.commit, rounds))
    return [None if data == SWEPT else data for data in stored]

  undecided = [round_.commit.round for round_ in syncer.undecided]
  for round_, stored in zip(syncer.undecided, read(undecided), strict=True):
    commit, t = round_.commit, round_.commit.round
    won = t <= syncer.committed
    if stored is not None:
      won = wire.sha256(stored) == commit.sha256
    if won and not (t in syncer.rounds and syncer.rounds[t].committed_ns):
      syncer.rounds[t] = round_
      syncer.took_effect(t, commit.refused)
  # Only the newest commits have content: go back until there is none.
  newest = syncer.committed
  if window.last is not None:
    newest = min(newest, window.last + 4 * schedule.interval)
  rounds = range(newest, max(window.first - 2 * schedule.interval, 0), -1)
  rounds = (t for t in rounds if schedule.is_round(t))
  found = []
  while batch := list(itertools.islice(rounds, _COMMITS_AT_ONCE)):
    untold = [t for t in batch if t not in syncer.rounds]
    stored = zip(untold, read(untold), strict=True)
    kept = [(t, data) for t, data in stored if data is not None]
    found += kept
    if len(untold) == len(batch) and not kept:
      break
  for t, data in reversed(found):
    try:
      syncer.take_commit(messages.decode(Commit, data))
    except wire.WireError as error:
      warnings.append(f"{keys.commit(t)} is damaged: {error}")
  syncer.rounds = dict(sorted(syncer.rounds.items()))


def _verdicts(
  syncer: SyncerRecords, lives: Iterable[LearnerLife]
) -> ledger.Verdicts:
  """The syncer's verdicts; where its tapes are gone, what learners saw."""
  committed, counted, refused = syncer.committed, {}, dict(syncer.refused)
  for life in lives:
    committed = max([committed, *life.counted])
    for t, attempt in life.counted.items():
      if attempt:
        counted[t, life.learner, life.incarnation] = attempt
  for round_ in syncer.rounds.values():
    counted |= {answer[:3]: answer.attempt for answer in round_.counted}
    for answer in round_._weights.keys() - round_.counted:
      counted.pop(answer[:3], None)
      refused[answer] = Refusal.OUTLIER
  return ledger.Verdicts(
    committed=committed,
    counted=counted,
    refused=refused,
    seen=syncer.seen | refused.keys(),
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


def _sessions_of_machines(
  own: Sequence[Session], lives: Iterable[Life]
) -> list[Session]:
  """Sessions of a run on several machines: each lasts while any is at work."""
  spans = [(x.started_ns, x.ended_ns or x.started_ns, x) for x in own]
  spans += [(x.process.started_ns, x.last_ns, None) for x in lives]
  sessions: list[Session] = []
  last_ns = 0
  for begin_ns, end_ns, launched in sorted(spans, key=lambda span: span[0]):
    if not sessions or begin_ns > last_ns:
      sessions.append(Session(begin_ns))
    session, last_ns = sessions[-1], max(last_ns, end_ns)
    if launched is not None:
      session.processes += launched.processes
      session.faults += launched.faults
      session.given_up += launched.given_up
  # If one machine of several stops or fails, that says nothing about the run.
  newest, session = own[-1], sessions[-1]
  knows = newest.status == Status.COMPLETED or not newest.is_shared
  if knows and newest.ended_ns > session.started_ns:
    session.ended_ns = newest.ended_ns
    session.status, session.reason = newest.status, newest.reason
  return sessions


def _explain_end_of_loops(learners: dict[int, list[LearnerLife]]) -> str:
  """Why joined loops have stopped their syncers, which they do by SIGTERM."""
  ended = [bool(lives[-1].stopped) for lives in learners.values() if lives]
  if not any(ended):
    return ""
  return "the loops ended" if all(ended) else "the loops with a syncer ended"


def _status(
  sessions: list[Session], syncer: SyncerRecords
) -> tuple[Status, str]:
  if sessions and sessions[-1].status in list(Status):
    return Status(sessions[-1].status), sessions[-1].reason
  newest = {life.shard: life.stopped for life in syncer.lives}
  if COMPLETED in newest.values():
    return Status.COMPLETED, ""
  return Status.STOPPED, syncer.lives[-1].stopped if syncer.lives else ""

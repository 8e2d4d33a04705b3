"""How a run goes, for whoever can read its exchange."""

import pathlib
import sys
import time
from typing import NamedTuple

from ddiloco import config as config_lib
from ddiloco.config import Config, migrate
from ddiloco.config.types import SECOND_NS
from ddiloco.engine.records import read_record
from ddiloco.live.run import health
from ddiloco.live.run.health import Problem
from ddiloco.live.run.monitor import RUNNING, STARTING, Monitor, Speed
from ddiloco.live.run.stored_run import read_start
from ddiloco.protocol import course, keys, pace, timing
from ddiloco.protocol.guard.conduct import LOSS_UNIT, NORM_UNIT, is_known
from ddiloco.protocol.messages import Conduct, Lease, Member
from ddiloco.protocol.rules import find_last_round, rules_without_run
from ddiloco.protocol.verdict import count_merged
from ddiloco.report import numbering, progress, stored_logs
from ddiloco.report.formats import columns, count, duration, learner_count
from ddiloco.report.stored_logs import StoredLog
from ddiloco.report.tapes import LifeKeys, TapeReader
from ddiloco.report.wording import printable
from ddiloco.store.sealing import SealedExchange

_LOOK_S = 0.1
_LAG_STEPS = 4  # for which a learner that is far behind is watched
_SLOW = 0.5  # of the fastest learner's steps
_INACTIVE = "left", "silent", "excluded"
_NO_COMMITS = "no_commit", "no_quorum", "no_syncer", "syncer_stuck"


class Learner(NamedTuple):
  """One learner as it was seen."""

  member: Member
  # running | starting | recovering | slow | stalled | excluded | left | silent
  state: str
  trouble: str = ""  # what is wrong with it, and what to do
  speed: Speed = Speed()


class Watch:
  """Looks at a run again and again; `healthy` and `over` are of the last time.

  It is healthy where commits keep coming, enough learners are at work, and
  none is faulty, stalled or silent, or trains in vain.
  """

  def __init__(
    self, exchange: SealedExchange, *, workdir: pathlib.Path | None = None
  ):
    """Raises `ConfigError` if there is no run."""
    self._held_out = workdir and progress.HeldOutFile(workdir)
    _, self.config = read_start(exchange)
    self._exchange, self._epoch = exchange, 0
    self._monitor = Monitor(exchange, self.config)
    self._adopt(self.config)
    self._follow_config()
    self.healthy = self.over = False
    self.problems: list[Problem] = []

  def _adopt(self, config: Config) -> None:
    self.config, self._monitor.view.live = config, config.live
    self._rules = rules_without_run(config)

  def _follow_config(self) -> None:
    """Takes the config of the newest syncer: a resume may have changed it."""
    lease = read_record(Lease, self._exchange.get(keys.lease(0)))
    commit = self._monitor.view.commit
    # One that has just started has no event log yet, and one that has stopped
    # may have left no lease.
    epochs = {lease.epoch if lease else 0, commit.epoch if commit else 0}
    for epoch in sorted(epochs, reverse=True):
      if epoch > self._epoch and (config := _config_of(self._exchange, epoch)):
        self._epoch = epoch
        self._adopt(config)

  @property
  def round(self) -> int:
    """The round of the newest commit that was seen."""
    return numbering.get_round(self._monitor.view.commit)

  def look(self) -> str:
    """The run's status in lines, after a few heartbeats or a death's silence.

    Raises `ExchangeError` while the exchange is away.
    """
    view = self._monitor.view
    silent, idle, leases = self._listen()
    learners = [
      self._learner(member, silent=i in silent)
      for i, member in sorted(view.members.items())
    ]
    fastest = view.speed_of_all().steps
    for i, learner in enumerate(learners):
      slow = learner.speed.steps < _SLOW * fastest
      if learner.state == RUNNING and slow:
        learners[i] = learner._replace(state="slow")
    self.problems = self._find_problems(learners, idle, leases)
    self.healthy = self.over or not any(x.current for x in self.problems)
    held_out = self._find_held_out()
    loss = "loss/token" if progress.has_units(self.config, held_out) else "loss"
    lines = [
      progress.wrap_for_terminal(self._headline(leases, held_out), sys.stdout),
      *course.sentences(numbering.list_changes(course.of(view.commit))),
      *_table(learners, health.get_conduct(view.commit), loss),
      *(problem.text for problem in self.problems),
    ]
    return printable("\n".join(lines))

  def _listen(self) -> tuple[list[int], list[int], list[Lease]]:
    """Waits for signs of life; the silent learners and shards, and leases."""
    view, begun_s = self._monitor.view, time.monotonic()
    self._monitor.poll()
    self._follow_config()
    first, before = self._leases(), dict(view.members)
    while True:
      self.over = course.ended(self._rules, view.commit)
      leases, excluded = self._leases(), health.get_excluded(view.commit)
      # A syncer at work keeps changing its lease.
      idle = [
        shard
        for shard, lease in enumerate(leases)
        if lease is None or lease == first[shard] or not lease.pid
      ]
      silent = [
        i
        for i, member in view.members.items()
        if member.steps and not member.left and member == before.get(i)
        if i not in excluded
      ]
      live, waited_s = self.config.live, time.monotonic() - begun_s
      held = [x for x in idle if leases[x] is None or leases[x].pid]
      waits = (held or silent) and waited_s <= live.dead_after_s
      # While learners train, a standby may be about to take a returned lease.
      if idle and not all(member.left for member in view.members.values()):
        waits = waits or waited_s <= min(live.lease_s, live.dead_after_s)
      # Only time tells whether a learner that is far behind catches up.
      undecided = view._lags.list_undecided(live.dead_after_s)
      if any(view.is_live(i) and i not in silent for i in undecided):
        steps_s = _LAG_STEPS * view.commit.step_ns / SECOND_NS
        waits = waits or waited_s <= 2 * live.dead_after_s + steps_s
      if self.over or not waits:
        return silent, idle, [lease for lease in leases if lease]
      time.sleep(_LOOK_S)
      self._monitor.poll()

  def _leases(self) -> list[Lease | None]:
    items = map(self._exchange.get, map(keys.lease, range(self._rules.shards)))
    return [read_record(Lease, item) for item in items]

  def _learner(self, member: Member, *, silent: bool) -> Learner:
    if member.learner in health.get_excluded(self._monitor.view.commit):
      return Learner(member, "excluded")
    if member.left:
      return Learner(member, "left")
    if silent and not self.over:
      last = member.vitals and member.vitals.stall
      return Learner(
        member,
        "silent",
        f"learner {member.learner} sends no heartbeat: it has died, is "
        "suspended or cannot reach the exchange; see process "
        f"{member.pid} on {member.host}, or restart it with "
        f"ddiloco learner --learner={member.learner}"
        + (f". Its last heartbeat said: {last}" if last else ""),
      )
    if not member.steps:
      state = STARTING if member.incarnation == 1 else "recovering"
      return Learner(member, state)
    if member.vitals and member.vitals.stall:
      return Learner(member, "stalled")
    trouble = member.unheard and timing.describe_waste(member)
    speed = self._monitor.view.speed(member.learner)
    return Learner(member, RUNNING, trouble, speed)

  def _find_problems(
    self, learners: list[Learner], idle: list[int], leases: list[Lease]
  ) -> list[Problem]:
    commit = self._monitor.view.commit
    found = health.find_faulty(commit, self.config.sync.interval_steps)
    if self.config.program == config_lib.OWN_LOOP:
      found += health.find_same_batches(self._exchange)
    if self.over:
      return found
    found += health.find_blocked(x.member for x in learners)
    active = [x.member for x in learners if x.state not in _INACTIVE]
    told = health.find_in_leases(leases, commit.round)
    if len(idle) == self._rules.shards and learners and not active:
      text = (
        "no process of the run is running. To resume from the last commit, "
        "start the run's command or your training script again"
      )
      return [*found, Problem("stopped", text)]
    found += health.find_behind(self._monitor.view._list_behind(), commit)
    # Refused updates are the true reason why such a learner is left out.
    explained = {x.learner for x in found if x.current and x.kind != "loss"}
    for member, state, trouble, _ in learners:
      if state == "silent":
        found.append(Problem("silent", trouble, member.learner))
      elif trouble and member.learner not in explained:
        # While most of its work is merged, this is a warning and no alarm.
        is_mild = 0.5 <= (timing.read_share(member) or 0) < timing.LOW_SHARE
        found.append(Problem("left_out", trouble, member.learner, not is_mild))
    found += health.find_in_heartbeats(active)
    found += health.find_shortage(leases, commit)
    if any(problem.kind == "syncer_stuck" for problem in told) or not idle:
      found += told
    else:
      found.append(Problem("no_syncer", self._describe_idle(idle)))
    if len(active) < self.config.quorum:
      text = (
        f"rounds are waiting: the run has {learner_count(len(active))}, but "
        f"sync.quorum_min = {self.config.quorum}"
      )
      found.append(Problem("no_quorum", text))
    return found

  def _describe_idle(self, idle: list[int]) -> str:
    if len(idle) == self._rules.shards:
      return "no syncer is running, so nothing is merged: start ddiloco syncer"
    return (
      f"no syncer is running for shard {', '.join(map(str, idle))}, so nothing "
      f"is merged: start ddiloco syncer --shard={idle[0]}"
    )

  def _describe_age(self, leases: list[Lease]) -> str:
    """The newest commit's age, by a syncer's clock or else by this one.

    Each measures from when it first saw the commit, so it may be older.
    """
    view = self._monitor.view
    seen_ns = (time.monotonic() - view.commit_s) * SECOND_NS
    quiet_ns = [x.quiet_ns for x in leases if x.round == view.round]
    age = duration(max([seen_ns, *quiet_ns]))
    return f"newest commit seen {age} ago"

  def _find_held_out(self) -> progress.HeldOut | None:
    """The newest held-out loss of the islands, or else of the workdir."""
    if self.config.eval.where == "islands":
      view = self._monitor.view
      newest = view.commit.run_id, view.round
      if result := stored_logs.read_newest(self._exchange, *newest):
        return progress.parse_evaluation(stored_logs.to_line(result))
    return self._held_out and self._held_out.read_newest()

  def _headline(
    self, leases: list[Lease], held_out: progress.HeldOut | None
  ) -> str:
    commit = self._monitor.view.commit
    steered = course.steered(self.config, commit)
    speed = self._monitor.view.speed_of_all()
    first = self.config.sync.interval_steps
    interval = timing.compute_interval(
      pace.read_commit(commit), commit.round, commit.step_ns, first
    )
    parts, left_s = [], []
    last_round = find_last_round(steered)
    for name, done, end, rate in (
      ("rounds", self.round, last_round, speed.steps * first / interval),
      ("tokens", commit.tokens, steered.stop.tokens, speed.tokens),
    ):
      parts.append(f"{count(done)}{f' of {count(end)}' if end else ''} {name}")
      if end and rate:
        left_s.append((end - done) / rate)
    parts += progress.describe_losses(commit, self.config, held_out)
    parts.append(f"{learner_count(count_merged(commit))} in the last merge")
    if self.over:
      return f"finished: {', '.join(parts)}"
    parts.append(timing.describe_commit(commit, first))
    parts.append(self._describe_age(leases))
    if speed.tokens:
      parts.append(str(speed))
    if course.is_ending(commit):
      parts.append("merging the last steps")
    elif left_s and not any(x.kind in _NO_COMMITS for x in self.problems):
      parts.append(f"ends in about {duration(min(left_s) * SECOND_NS)}")
    return ", ".join(parts)


def _config_of(exchange: SealedExchange, epoch: int) -> Config | None:
  """The config in a syncer's event log; None if it cannot be read."""
  life = LifeKeys(None, epoch, StoredLog("syncer", epoch, end=1))
  header = TapeReader(exchange, life, []).header
  try:
    return header and migrate.parse_stored(header.config)
  except ValueError:
    return None


def _table(
  learners: list[Learner], judged: dict[int, Conduct], loss_title: str
) -> list[str]:
  head = ("learner", "state", "starts", "steps", "steps/s", "merged")
  head += (loss_title, "norm", "refused", "checkpoint", "host")
  rows = []
  for member, state, _, speed in learners:
    rate = f"{speed.steps:.3g}" if speed.steps else ""
    life, steps = member.incarnation, f"{member.steps:,}"
    updates = _describe_updates(judged.get(member.learner))
    rest = *updates, _describe_checkpoint(member), member.host
    share = timing.describe_share(member)
    rows.append((member.learner, state, life, steps, rate, share, *rest))
  return columns(head, rows, words=(1, 10))


def _describe_updates(conduct: Conduct | None) -> tuple[str, str, str]:
  """The loss and the norm of a learner's newest update, and its refusals."""
  if conduct is None:
    return "", "", ""
  loss = f"{conduct.loss / LOSS_UNIT:.4g}" if is_known(conduct) else ""
  loss = loss if progress.is_finite(conduct) else "not finite"
  return loss, f"{conduct.norm / NORM_UNIT:.3g}", f"{conduct.refused:,}"


def _describe_checkpoint(member: Member) -> str:
  """The age of this life's newest checkpoint, as of the last heartbeat."""
  if not member.vitals:
    return ""
  age_ns = member.vitals.checkpoint_age_ns
  age = "none" if age_ns is None else duration(age_ns)
  failures = member.vitals.checkpoint_failures
  return f"{age}, {failures:,} failed" if failures else age

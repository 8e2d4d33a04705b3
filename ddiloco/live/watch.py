"""How a run goes, for whoever can read its exchange."""

import json
import time
from typing import NamedTuple

from ddiloco import config as config_lib
from ddiloco.config import Config
from ddiloco.engine.records import read_record
from ddiloco.engine.sealing import SealedExchange
from ddiloco.live.monitor import RUNNING, STARTING, Monitor, Speed
from ddiloco.live.workdir import read_start
from ddiloco.protocol import keys
from ddiloco.protocol._steering import course
from ddiloco.protocol.messages import Lease, Member
from ddiloco.protocol.rules import rules_without_run
from ddiloco.report._terminal import printable
from ddiloco.report.formats import columns, count, duration, learner_count
from ddiloco.report.tapes import LifeKeys, TapeReader
from ddiloco.types import SECOND_NS

_LOOK_S = 0.1
_SLOW = 0.5  # of the fastest learner's steps


class Learner(NamedTuple):
  """One learner as it was seen."""

  member: Member
  state: str  # running | starting | recovering | slow | left | silent
  trouble: str = ""  # what is wrong with it, and what to do
  speed: Speed = Speed()


class Watch:
  """Looks at a run again and again; `healthy` and `over` are of the last time.

  It is healthy where a syncer merges, enough learners are at work, and nobody
  is silent or trains in vain.
  """

  def __init__(self, exchange: SealedExchange):
    """Raises `ConfigError` if there is no run."""
    _, self.config = read_start(exchange)
    self._exchange, self._epoch = exchange, 0
    self._monitor = Monitor(exchange, self.config)
    self._adopt(self.config)
    self._follow_config()
    self.healthy = self.over = False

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

  def look(self) -> str:
    """The run's status in lines, after a few heartbeats or a death's silence.

    Raises `ExchangeError` while the exchange is away.
    """
    view, begun_s = self._monitor.view, time.monotonic()
    self._monitor.poll()
    self._follow_config()
    leases, before = self._leases(), dict(view.members)
    merging = False
    while True:
      self.over = course.ended(self._rules, view.commit)
      merging = merging or self._leases() != leases
      silent = [
        i
        for i, member in view.members.items()
        if member.steps and not member.left and member == before.get(i)
      ]
      late = time.monotonic() - begun_s > self.config.live.dead_after_s
      if self.over or late or (merging and not silent):
        break
      time.sleep(_LOOK_S)
      self._monitor.poll()
    learners = [
      self._learner(member, silent=i in silent)
      for i, member in sorted(view.members.items())
    ]
    fastest = view.speed_of_all().steps
    for i, learner in enumerate(learners):
      slow = learner.speed.steps < _SLOW * fastest
      if learner.state == RUNNING and slow:
        learners[i] = learner._replace(state="slow")
    troubles = self._troubles(learners, merging)
    self.healthy = not troubles
    changes = course.sentences(course.of(view.commit).changes)
    lines = [self._headline(), *changes, *_table(learners), *troubles]
    return printable("\n".join(lines))

  def _leases(self) -> list[bytes | None]:
    """Every shard's lease; a syncer at work keeps changing its own."""
    items = map(self._exchange.get, map(keys.lease, range(self._rules.shards)))
    return [item and item.value for item in items]

  def _learner(self, member: Member, *, silent: bool) -> Learner:
    if member.left:
      return Learner(member, "left")
    if silent and not self.over:
      return Learner(
        member,
        "silent",
        f"learner {member.learner} sends no heartbeat: it has died, is "
        "suspended or cannot reach the exchange; see process "
        f"{member.pid} on {member.host}, or restart it with "
        f"ddiloco learner --learner={member.learner}",
      )
    if not member.steps:
      state = STARTING if member.incarnation == 1 else "recovering"
      return Learner(member, state)
    trouble = member.unheard and (
      f"learner {member.learner} is left out of most rounds: {member.unheard}"
    )
    speed = self._monitor.view.speed(member.learner)
    return Learner(member, RUNNING, trouble, speed)

  def _troubles(self, learners: list[Learner], merging: bool) -> list[str]:
    if self.over:
      return []
    active = sum(each.state not in ("left", "silent") for each in learners)
    if not merging and learners and not active:
      return [
        "no process of the run is running. To resume from the last commit, "
        "start the run's command or your training script again"
      ]
    troubles = [learner.trouble for learner in learners if learner.trouble]
    if not merging:
      troubles.append(
        "no syncer is running, so nothing is merged: start ddiloco syncer"
      )
    if active < self.config.quorum:
      troubles.append(
        f"rounds are waiting: the run has {learner_count(active)}, but "
        f"sync.quorum_min = {self.config.quorum}"
      )
    return troubles

  def _headline(self) -> str:
    commit = self._monitor.view.commit
    stop = course.steered(self.config, commit).stop
    speed = self._monitor.view.speed_of_all()
    parts, left_s = [], []
    for name, done, end, rate in (
      ("rounds", commit.round, stop.rounds, speed.steps),  # one a step
      ("tokens", commit.tokens, stop.tokens, speed.tokens),
    ):
      parts.append(f"{count(done)}{f' of {count(end)}' if end else ''} {name}")
      if end and rate:
        left_s.append((end - done) / rate)
    parts.append(f"{learner_count(len(commit.counted))} in the last merge")
    if self.over:
      return f"finished: {', '.join(parts)}"
    if speed.tokens:
      parts.append(str(speed))
    if course.is_ending(commit):
      parts.append("merging the last steps")
    elif left_s:
      parts.append(f"ends in about {duration(min(left_s) * SECOND_NS)}")
    return ", ".join(parts)


def _config_of(exchange: SealedExchange, epoch: int) -> Config | None:
  """The config in a syncer's event log; None if it cannot be read."""
  life = LifeKeys(None, epoch, {0: keys.tape("syncer", epoch, 0)})
  header = TapeReader(exchange, life, []).header
  try:
    return header and config_lib.from_dict(json.loads(header.config))
  except ValueError:
    return None


def _table(learners: list[Learner]) -> list[str]:
  head = ("learner", "state", "starts", "steps", "steps/s", "host")
  rows = []
  for member, state, _, speed in learners:
    rate = f"{speed.steps:.3g}" if speed.steps else ""
    life, steps = member.incarnation, f"{member.steps:,}"
    rows.append((member.learner, state, life, steps, rate, member.host))
  return columns(head, rows, words=(1, 5))

"""Follows a run from outside: reads its commits and members, nothing else."""

import collections
import dataclasses
import time
from collections.abc import Collection
from typing import Any, NamedTuple

from ddiloco.config import Config, LiveConfig, seconds_to_ns
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import objects
from ddiloco.engine.ports import run_calls
from ddiloco.engine.records import read_record
from ddiloco.engine.watchdog import REST_MAX_NS, IdleMeter
from ddiloco.protocol import keys, messages, rounds, wire
from ddiloco.protocol.coverage import Coverage, read_coverage
from ddiloco.protocol.messages import Commit, Lease, Member
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.schedule import make_schedule
from ddiloco.report.formats import count, percent
from ddiloco.report.lagging import LagTracker
from ddiloco.report.peers import is_here
from ddiloco.store.interface import Exchange, ExchangeError, ExchangeRefused

RUNNING, STARTING = ALIVE = "running", "starting"
_MEMBERS_EVERY_S = 0.5
_LIST_AFTER_S = 2.0
_LIST_RESTS = 8  # that are added to it while the run is idle
_SPEED_BEATS = 10  # over which a learner's speed is taken


class Speed(NamedTuple):
  """Steps and tokens a second, of one learner or of several together."""

  steps: float = 0.0
  tokens: float = 0.0
  mfu: float = 0.0  # of its chips' peak; 0: unknown

  def __str__(self):
    """For people."""
    mfu = f" (MFU {percent(self.mfu)})" if self.mfu else ""
    return f"{count(self.tokens)} tokens/s{mfu}"


@dataclasses.dataclass
class View:
  """The state of a run as an onlooker knows it."""

  away: bool = False  # the exchange did not answer the last look
  commit: Commit | None = None
  commit_s: float = 0.0  # when it was seen, on the onlooker's clock
  members: dict[int, Member] = dataclasses.field(default_factory=dict)
  # Of this machine's processes that have leases, by shard of the syncer.
  syncer_pids: dict[int, int] = dataclasses.field(default_factory=dict)
  beat_s: dict[int, float] = dataclasses.field(default_factory=dict)
  # The last records of each member's newest life.
  beats: dict[int, collections.deque[Member]] = dataclasses.field(
    default_factory=dict
  )
  live: LiveConfig = LiveConfig()  # of the run
  coverage: Coverage | None = None  # of the training data
  leases: dict[int, Lease] = dataclasses.field(default_factory=dict)  # by shard
  _lags: LagTracker = dataclasses.field(
    default_factory=LagTracker, init=False, compare=False
  )

  @property
  def round(self) -> int:
    """The global step of the newest commit seen."""
    return 0 if self.commit is None else self.commit.round

  def is_live(self, learner: int) -> bool:
    """Whether a member has not left, and is not silent for too long.

    Between claiming its life and its first step it has nothing to say.
    """
    member, live = self.members[learner], self.live
    within_s = live.dead_after_s if member.steps else live.start_deadline_s
    since_s = time.monotonic() - self.beat_s[learner]
    return since_s < within_s and not member.left

  def _list_behind(self) -> list[Member]:
    """The live learners that have stopped following the run."""
    behind = self._lags.list_behind(self.live.dead_after_s)
    return [self.members[m] for m in behind if self.is_live(m)]

  def speed(self, learner: int) -> Speed:
    """A learner's speed over its last heartbeats; zero before there are two."""
    beats = self.beats.get(learner, ())
    if len(beats) < 2 or beats[-1].left:
      return Speed()
    first, last = beats[0], beats[-1]
    elapsed_s = (last.now_ns - first.now_ns) / SECOND_NS
    if elapsed_s <= 0:  # it has not stepped since
      return Speed()
    busy_ns = (last.next_sample - first.next_sample) * last.least_sample_ns
    return Speed(
      (last.steps - first.steps) / elapsed_s,
      (last.tokens - first.tokens) / elapsed_s,
      busy_ns / SECOND_NS / elapsed_s,
    )

  def speed_of_all(self) -> Speed:
    """The fastest learner's steps, everybody's tokens, the mean known MFU."""
    speeds = [self.speed(i) for i in self.beats if self.is_live(i)]
    mfus = [speed.mfu for speed in speeds if speed.mfu]
    return Speed(
      max((speed.steps for speed in speeds), default=0.0),
      sum(speed.tokens for speed in speeds),
      sum(mfus) / len(mfus) if mfus else 0.0,
    )

  def elsewhere(self, local: Collection[int | None]) -> dict[int, str]:
    """The state of each member not in `local`: one of `ALIVE`, or gone."""
    states = {}
    for learner in sorted(self.members.keys() - local):
      member = self.members[learner]
      if self.is_live(learner):
        states[learner] = RUNNING if member.steps else STARTING
      else:
        states[learner] = "left" if member.left else "silent"
    return states


class Monitor:
  """Keeps a `View` fresh; never raises for a store that is away."""

  def __init__(self, exchange: Exchange, config: Config):
    self._exchange, self._shards = exchange, config.syncer.shards
    self._schedule = make_schedule(config.sync)
    self._members_s = self._listed_s = 0.0
    self._idle, self._rest_s, self._due_s = IdleMeter(), 0.0, 0.0
    self.view = View(live=config.live)

  def _poll_if_due(self) -> None:
    """Looks a few times in each step, and seldom while the run is idle."""
    if time.monotonic() >= self._due_s:
      self.poll()

  def _plan_next_poll(self) -> None:
    view, now_s = self.view, time.monotonic()
    step_ns = view.commit.step_ns if view.commit else 0
    lives = [(x.incarnation, x.steps, x.left) for x in view.members.values()]
    # No learner may seem silent because its heartbeat was not read.
    spare_ns = seconds_to_ns(view.live.dead_after_s - view.live.heartbeat_s)
    most_ns, sign = min(REST_MAX_NS, spare_ns // 2), (view.round, lives)
    now_ns = seconds_to_ns(now_s)
    rest_ns = self._idle.measure_rest_ns(now_ns, sign, step_ns, most_ns)
    self._rest_s = rest_ns / SECOND_NS
    busy_s = min(step_ns / SECOND_NS / 2, _MEMBERS_EVERY_S)
    self._due_s = now_s + max(self._rest_s, busy_s)

  def poll(self) -> None:
    """Looks once."""
    try:
      self._poll_commits()
      if time.monotonic() - self._members_s > _MEMBERS_EVERY_S:
        self._members_s = time.monotonic()
        self._poll_members()
      self.view.away = False
    except (ExchangeError, wire.WireError) as error:
      self.view.away = isinstance(error, ExchangeError)
    self._plan_next_poll()

  def lost(self) -> bool:
    """Whether the run that was seen is not in the exchange any more."""
    try:
      first = self._exchange.get(keys.commit(0))
      is_there = first or self._list_copies()
    except ExchangeRefused:
      is_there = False
    except ExchangeError:
      return False
    return self.view.commit is not None and not is_there

  def _list_copies(self) -> list[int]:
    return run_calls(objects.list_rounds(), self._exchange)

  def _poll_commits(self) -> None:
    view, first = self.view, self.view.commit is None
    if first and not self._see(keys.commit(0)):
      return
    while self._see(
      keys.commit(rounds.read_rounds(self._schedule, view.commit).find_next())
    ):
      pass
    idle_s = time.monotonic() - max(view.commit_s, self._listed_s)
    # The next ones may be swept long since.
    if first or idle_s > _LIST_AFTER_S + _LIST_RESTS * self._rest_s:
      self._listed_s = time.monotonic()
      known = max(view.round, objects.first_round(view.commit))
      if first:  # An age limit may have deleted the older commits' keys.
        known = max([known, *self._list_copies()])
      search = objects.newest_round(self._schedule, known)
      if (newest := run_calls(search, self._exchange)) > view.round:
        self._see(keys.commit(newest))

  def _see(self, key: str) -> bool:
    item = self._exchange.get(key)
    if item is None or item.value == SWEPT:
      return False
    self.view.commit = messages.decode(Commit, item.value)
    self.view.commit_s = time.monotonic()
    return True

  def _poll_members(self) -> None:
    for shard in range(self._shards):
      if lease := self._read(Lease, keys.lease(shard)):
        self.view.leases[shard] = lease
        self.view.syncer_pids[shard] = lease.pid if is_here(lease) else 0
    newest = keys.newest_lives(self._exchange.list(keys.MEMBERS))
    known = dict(self.view.members)
    for learner, incarnation in newest.items():
      member = self._read(Member, keys.member(learner, incarnation))
      if member and member != (before := self.view.members.get(learner)):
        # A life that has just begun compiles first.
        began = before is not None and before.steps
        if not began or before.incarnation != incarnation:
          beats = collections.deque(maxlen=_SPEED_BEATS + 1)
          self.view.beats[learner] = beats
        self.view.beats[learner].append(member)
        self.view.members[learner] = member
        self.view.beat_s[learner] = now_s = time.monotonic()
        lag = self.view.round - member.seen
        self.view._lags.note(member, lag, self._schedule.interval, now_s)
    if self.view.members != known:
      item = self._exchange.get(keys.DATA_ORDER)
      members = self.view.members.values()
      self.view.coverage = read_coverage(
        item and item.value, members
      )

  def _read(self, kind: type, key: str) -> Any:
    return read_record(kind, self._exchange.get(key))

"""Starts a syncer that holds a lease, and runs the jobs that poll the store.

The syncer can read the updates for the next rounds by their keys, as they
arrive. On a distant store that finds them sooner than a listing, and for less
money. Listings still find the others, such as a second attempt or a new
learner's.

It also decides when its next commit is overdue, and says why.
"""

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ddiloco.config import Config
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import model_size, prefetching, startup, steering, watchdog
from ddiloco.engine.actor import SELDOM_NS, Actor, Lane, Place, TapeWriter, Work
from ddiloco.engine.ports import Await, Beside, Job, Pause, Tell
from ddiloco.engine.prefetching import Prefetcher
from ddiloco.engine.startup import Newest
from ddiloco.engine.syncer import inbox
from ddiloco.engine.syncer.close_rule import RuleRunner
from ddiloco.engine.syncer.load import LoadMeter
from ddiloco.engine.syncer.plane import SyncerPlane
from ddiloco.engine.watchdog import REST_MAX_NS, IdleMeter, Task, Watchdog
from ddiloco.protocol import blockages, course, invariants, keys, quorum, status
from ddiloco.protocol.close_rule import make_view
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Commit, Refused
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.syncer import awaited, contested
from ddiloco.protocol.syncer_types import (
  Opened,
  Requested,
  RoundView,
  SyncerState,
)
from ddiloco.store.interface import ExchangeError, Item

_NO_QUORUM_NS = 10 * SECOND_NS  # without a commit, if learners are missing
_LEAST_NS = 30 * SECOND_NS  # the same, if enough of them are there
_ROUND_TIMES = 5  # that may pass without a commit
_REASON_CHARACTERS = 4000  # It is part of the lease, whose size is limited.
_REJECTED_MAX = 64  # So are these.


class Silence(NamedTuple):
  """The time since a syncer last saw a commit."""

  round: int = 0
  quiet_ns: int = 0  # at most the age of the syncer's incarnation
  overdue: str = ""  # what the next round waits for, if it takes too long


class SilenceMeter:
  """Measures the time between commits, on one syncer's clock."""

  def __init__(self, config: Config, rules: Rules, step_ns: int) -> None:
    """Takes the step time in the commit that the syncer starts from, or 0."""
    self._rules, self._planned = rules, config.learners.count
    self._least_ns = min(_LEAST_NS, watchdog.get_deadline_ns(config.live))
    self._start_up_ns = watchdog.get_unmeasured_deadline_ns(config.live)
    self._step_ns = step_ns
    self._round: int | None = None
    self._has_advanced = False
    self._seen_ns = 0  # when that round was first seen to be committed
    self._ready_ns = 0  # since when no learner's start-up explains the wait

  def look(self, state: SyncerState, now_ns: int) -> Silence:
    """Returns the silence now. It is as exact as looks are frequent."""
    if state.committed != self._round:
      self._has_advanced = self._round is not None
      self._round, self._seen_ns = state.committed, now_ns
      self._ready_ns = now_ns
    quiet_ns, rules = max(now_ns - self._seen_ns, 0), self._rules
    if not self._is_overdue(state, now_ns):
      return Silence(state.committed, quiet_ns)
    why = status.waiting_for(state, now_ns, rules, self._planned)
    return Silence(state.committed, quiet_ns, why[:_REASON_CHARACTERS])

  def _is_overdue(self, state: SyncerState, now_ns: int) -> bool:
    rules, quiet_ns = self._rules, now_ns - self._seen_ns
    views = state.live_views(now_ns, rules)
    stepping = [view for view in views if view.beat or view.steps]
    self._step_ns = max((x.step_ns for x in views), default=0) or self._step_ns
    if not status.enough(state, now_ns, rules):
      self._ready_ns = now_ns
      # Learners that are started together with a syncer take a while to join.
      return quiet_ns >= (
        _NO_QUORUM_NS if self._has_advanced else 2 * _LEAST_NS
      )
    if len(stepping) < rules.quorum_min or not self._step_ns:
      # They compile, or no update has told how long a step takes.
      self._ready_ns = now_ns
      return quiet_ns >= self._start_up_ns
    fetch_ns = max((view.fetch_ns for view in views), default=0)
    return now_ns - self._ready_ns >= self._allow_ns(state, fetch_ns)

  def _allow_ns(self, state: SyncerState, fetch_ns: int) -> int:
    """Returns how long the next commit may take while learners are stepping."""
    schedule, committed = self._rules.schedule, state.committed
    t, closing = state.get_rounds(self._rules).find_next(), state.course.closing
    steps = t - committed + schedule.overlap
    step_ns = max(self._step_ns, state.pace.scale(committed, self._step_ns))
    round_ns = steps * step_ns + state.xi_sync_ns + fetch_ns
    allowed_ns = max(self._least_ns, _ROUND_TIMES * round_ns)
    if closing is None or t <= closing.after:
      return allowed_ns
    # A closing round waits for the learners' last steps, and for a dead one.
    last_steps = closing.until - committed if committed <= closing.after else 0
    last_steps_ns = 3 * last_steps * step_ns
    return allowed_ns + last_steps_ns + self._rules.dead_after_ns


def list_rejected(
  state: SyncerState | None, rules: Rules
) -> tuple[int, tuple[Refused, ...]]:
  """Returns the next round and the rejections that it has, for the lease.

  These are the newest of each learner that the round lacks. If there are none,
  the round is 0.
  """
  view = state and state.round_view(state.get_rounds(rules).find_next())
  if not view:
    return 0, ()
  accepted = {x.id.learner for x in view.answers if x.checked_ns or x.scales}
  newest = {
    x.learner: x
    for x in view.refused
    if x.reason in blockages.REJECTIONS and x.learner not in accepted
  }
  return view.round if newest else 0, tuple(newest.values())[-_REJECTED_MAX:]


_ROUNDS = 2  # The next round's updates may arrive in a round's grace window.
# Reads overlap from a step and so many tenths of a request before a round is
# due. Single reads begin earlier still, because an update that is found late
# hides from its learner that it was sent too early.
_LEAD_TENTHS, _EARLY_TENTHS = 12, 32


class ExpectedUpdates:
  """Prefetches the first attempt of every live learner."""

  def __init__(
    self,
    actor: Actor,
    plane: SyncerPlane,
    prefetcher: Prefetcher,
    on_found: Callable[[], None],
  ) -> None:
    self._actor, self._plane, self._prefetcher = actor, plane, prefetcher
    self._on_found = on_found
    self._found: set[AnswerId] = set()  # for rounds that are open
    self._awaited = 0, 0  # the next round, and since when it has been due

  @property
  def _newest(self) -> Commit:
    assert self._plane.history.newest is not None
    return self._plane.history.newest

  def is_active(self, now_ns: int) -> bool:
    """Whether the next round's updates are being prefetched."""
    if not self._prefetcher.is_useful(self._newest):
      return False
    live = self._actor.state.live_views(now_ns, self._actor.rules)
    return 0 < len(live) <= prefetching.KEYS_MAX

  def watch(self) -> Job[None]:
    """Goes on for as long as the syncer does."""
    now_ns = yield Pause(0)
    while True:
      if not self.is_active(now_ns):
        now_ns = yield Pause(SELDOM_NS)
        continue
      try:
        now_ns = yield from self._read(now_ns)
      except ExchangeError:  # The listings report it.
        self._prefetcher.give_up(self._newest)

  def _read(self, now_ns: int) -> Job[int]:
    """Reads until a reply comes, or more is due; returns the clock."""
    state, rules = self._actor.state, self._actor.rules
    latency_ns, step_ns = (
      self._prefetcher.latency_ns,
      state.step_ns(now_ns, rules),
    )
    gap_ns = prefetching.compute_gap_ns(latency_ns, step_ns)
    live = state.live_views(now_ns, rules)
    slowest_ns = max((x.step_ns for x in live), default=0)
    has_room = self._prefetcher.has_spare_bandwidth()
    gaps_ns: dict[str, int | None] = {}
    wait_ns = min(latency_ns, SELDOM_NS)
    self._found = {x for x in self._found if x.round > state.committed}
    for view, due_ns in self._list_rounds(state, now_ns):
      left_ns = due_ns - slowest_ns - now_ns
      if (early_ns := left_ns - latency_ns * _EARLY_TENTHS // 10) > 0:
        wait_ns = min(wait_ns, early_ns)
        break
      lead_ns = left_ns - latency_ns * _LEAD_TENTHS // 10
      if lead_ns > 0:
        wait_ns = min(wait_ns, lead_ns)
      due = state.get_rounds(rules).list_fragments(view.round)
      size = sum(rules.answer_bytes[p] for p in due)
      is_small = has_room and size <= prefetching.OVERLAPPED_BYTES_MAX
      overlaps = is_small and lead_ns <= 0
      heard = {(x.learner, x.incarnation) for x in view.tried}
      for learner in live:
        key = AnswerId(view.round, learner.learner, learner.incarnation, 1)
        if key[1:3] not in heard and key not in self._found:
          gaps_ns[keys.answer_header(*key)] = gap_ns if overlaps else 0
    now_ns, reads = yield from self._prefetcher.read(gaps_ns, now_ns, wait_ns)
    for read in reads:
      if isinstance(read.result, Item):
        yield from self._hand_over(read.key, read.result)
    return now_ns

  def _list_rounds(
    self, state: SyncerState, now_ns: int
  ) -> list[tuple[RoundView, int]]:
    """Returns the next open rounds, each with the time at which it is due."""
    rules = self._actor.rules
    rounds = inbox.list_open_rounds(state, rules)[:_ROUNDS]
    views = [state.round_view(t) or RoundView(t) for t in rounds]
    if not views:
      return []
    due_ns = quorum.due_ns(state, views[0], now_ns, rules)
    t, since_ns = self._awaited
    if t != rounds[0] or now_ns < due_ns:
      self._awaited = rounds[0], now_ns
    elif now_ns - since_ns > (
      prefetching.OVERDUE_REQUESTS * self._prefetcher.latency_ns
    ):
      self._prefetcher.give_up(self._newest)
    if not due_ns or rules.has_close_rule:
      return [(views[0], 0)]
    step_ns = state.step_ns(now_ns, rules)
    return [
      (view, due_ns + state.pace.measure(rounds[0], view.round, step_ns))
      for view in views
    ]

  def _hand_over(self, name: str, item: Item) -> Job[None]:
    key = keys.answer_of_header(name)
    assert key is not None
    if key not in self._found:
      self._found.add(key)
      self._on_found()
      job = prefetching.read_with(self._plane.inbox.read(key), {name: item})
      yield Tell(Work(Lane.PARALLEL, job))


_QUIET_NS = 10 * SECOND_NS  # between two log lines about an overdue commit
_ROUND_REST_MAX_NS = SECOND_NS  # of the polls that a round waits for
_STORE_MAX_NS = 4 * SECOND_NS  # half of the time for a graceful end


def open_run(
  place: Place,
  newest: Newest | None,
  *,
  rules: Rules,
  epoch: int,
  event_log: TapeWriter,
  close_rule: RuleRunner | None,
  watchdog: Watchdog,
) -> Job[RunningSyncer]:
  """Loads the newest commit, or creates the run if there is none."""

  def ask_rule(t: int) -> Job[object]:
    """Shows round t, as it is now, to the user's rule."""
    assert close_rule is not None
    state = actor.state
    view = make_view(state, state.round_view(t), actor.now_ns, rules)
    return close_rule.ask(view, state.rule_state)

  # Once state has been deferred, only that storage keeps what recovers it.
  refs = newest.commit.fragments if newest else ()
  has_deferred = any(x.step and x.step.deferred for x in refs)
  is_lazy = model_size.loads_lazily(place.config, place.model_bytes)
  in_background = is_lazy or has_deferred
  scratch = functools.partial(place.compute.syncer_arrays, new=False)
  prefetcher = None if place.large else Prefetcher(rules.schedule, rules.shards)
  executor = SyncerPlane(
    arrays=place.compute.syncer_arrays(new=newest is None),
    rules=rules,
    epoch=epoch,
    tape=event_log,
    snapshot=place.config.snapshot,
    say=place.log.info,
    scratch=scratch if in_background else None,
    genesis=newest.genesis if newest else None,
    ask_rule=ask_rule,
    prefetch=not place.large,
    prefetcher=prefetcher,
  )
  loaders = []
  if newest is None:
    refs = yield from executor.model.create()
    newest = yield from startup.create_run(
      place.config, rules.run_id, epoch, refs, place.compute.layout_json, rules
    )
    executor.start_run(newest.commit, newest.digest)
  elif in_background:
    loaders = executor.model.load_later(newest.commit, newest.digest)
  else:
    yield from executor.model.load(newest.commit, newest.digest)
  executor.writer.warm_up()
  if place.cpu is not None:
    executor.writer.meter = LoadMeter(place, place.cpu, rules)
  actor = Actor(
    machine=place.machine,
    check=invariants.check_syncer,
    rules=rules,
    plane=executor,
    tape=event_log,
    watchdog=watchdog,
  )
  loaders = [watchdog.watch_job(Task.BACKGROUND, job) for job in loaders]
  return RunningSyncer(
    place, epoch, newest, actor, executor, loaders, prefetcher
  )


class RunningSyncer:
  """Feeds a syncer's state machine with what appears in the store."""

  def __init__(
    self,
    place: Place,
    epoch: int,
    first: Newest,
    actor: Actor,
    plane: SyncerPlane,
    loaders: Sequence[Job[None]],
    prefetcher: Prefetcher | None,
  ) -> None:
    """Takes the `first` commit, and the jobs that load its fragments."""
    self.first, self.actor = first, actor
    self._place, self._epoch = place, epoch
    self._executor, self._loaders = plane, loaders
    self._logged_requests = 0
    self._meter = SilenceMeter(place.config, actor.rules, first.commit.step_ns)
    self._silence = Silence()
    self._idle = IdleMeter()
    self._found_updates = 0
    self._expected: ExpectedUpdates | None = None
    if prefetcher is not None:
      self._expected = ExpectedUpdates(
        actor, plane, prefetcher, self._count_update
      )

  @property
  def _state(self) -> SyncerState:
    return self.actor.state

  def start_machine(self, *, keeps_settings: bool) -> Job[None]:
    """Requests what the config changes, unless it `keeps_settings`; starts."""
    place, (commit, digest, genesis) = self._place, self.first
    if keeps_settings:
      standing = yield from steering.read(place.config, genesis, commit)
    else:
      standing = yield from steering.resume(
        place.config, genesis, commit, place.nonce
      )
    for sentence in steering.overridden(place.config, standing):
      place.log.info("%s", sentence)
    self._log_requests(standing)
    yield Tell(
      Opened(
        self._epoch,
        commit,
        digest,
        standing.requested,
        single_steps=not self._executor.arrays.merges_groups,
      )
    )

  def start_jobs(self) -> Job[None]:
    """Starts the jobs that run beside the state machine."""
    for job in (*self._loaders, *self._executor.upkeep(self._place.log)):
      yield Beside(job)
    yield Beside(self._watch_updates())
    if self._expected is not None:
      yield Beside(self._expected.watch())
    yield Beside(self._watch_run())
    if self.actor.rules.shards > 1:
      yield Beside(self._watch_other_shards())
    yield Beside(self._explain_silence())
    # The first rounds do not wait for this, because it may list many objects.
    yield Beside(
      self._place.patient(
        self._executor.writer.delete_leftovers(self.first.commit)
      )
    )

  def store_state(self) -> Job[None]:
    """Stores the outer state of a small model, for a few seconds at most.

    The next syncer then has the exact state, whichever processor it runs on.
    """
    place = self._place
    if not place.large:
      end_ns = place.now_ns() + _STORE_MAX_NS
      yield from self._executor.model.store_deferred(
        lambda: place.now_ns() < end_ns
      )

  def _watch_updates(self) -> Job[None]:
    now_ns = yield Pause(0)
    while True:
      reads = yield from self._place.patient(self._executor.inbox.poll())
      for work in reads or ():
        self._count_update()
        yield Tell(work)
      yield from self._rest(now_ns, _ROUND_REST_MAX_NS)
      if self._expected is not None and self._expected.is_active(now_ns):
        rules = self.actor.rules
        round_ns = inbox.measure_round_ns(self._state, now_ns, rules)
        now_ns = yield Pause(min(round_ns // 2, REST_MAX_NS))
      due_ns = inbox.find_next_ns(self._state, now_ns, self.actor.rules)
      now_ns = yield Await(keys.ANSWERS, SELDOM_NS, due_ns)

  def _count_update(self) -> None:
    self._found_updates += 1

  def _rest(self, now_ns: int, most_ns: int) -> Job[None]:
    """Pauses if no commit, update or learner has appeared for long."""
    state = self._state
    incarnations = [
      (x.learner, x.incarnation, x.beat > 0) for x in state.learners
    ]
    sign = state.committed, self._found_updates, incarnations
    usual_ns = inbox.measure_round_ns(state, now_ns, self.actor.rules)
    if rest_ns := self._idle.measure_rest_ns(now_ns, sign, usual_ns, most_ns):
      yield Pause(rest_ns)

  def _watch_other_shards(self) -> Job[None]:
    """Polls for another shard's commit, whenever one is awaited."""
    while True:
      t = awaited(self._state, self.actor.rules)
      if t is None:
        yield Await(None, SELDOM_NS)
        continue
      event = yield from self._place.patient(self._executor.history.poll(t))
      if event is None:
        now_ns = yield Await(keys.commit(t), SELDOM_NS)
        yield from self._rest(now_ns, _ROUND_REST_MAX_NS)
      else:
        yield Tell(event)

  def _watch_run(self) -> Job[None]:
    """Polls for what is not urgent: rivals, heartbeats and requests."""
    place, executor = self._place, self._executor
    # No learner may count as dead because its heartbeat was not read.
    spare_ns = place.ns("dead_after_s") - place.ns("heartbeat_s")
    most_ns = min(REST_MAX_NS, spare_ns // 2 - SELDOM_NS)
    previous = contested(self._state, self.actor.rules)
    while True:
      polls: list[Job[object]] = []
      t = contested(self._state, self.actor.rules)
      # A syncer that is still committing has not been overtaken.
      if t is not None and t == previous:
        polls.append(executor.history.poll(t))
      previous = t
      members = yield from place.patient(executor.list_members())
      for learner, incarnation in members or ():
        polls.append(executor.members.poll(learner, incarnation))
      for poll in (*polls, self._poll_requests()):
        if (event := (yield from place.patient(poll))) is not None:
          yield Tell(event)
      now_ns = yield Pause(SELDOM_NS)
      yield from self._rest(now_ns, most_ns)

  def _poll_requests(self) -> Job[Requested | None]:
    newest = self._executor.history.newest
    assert newest is not None
    standing = yield from steering.read(
      self._place.config, self.first.genesis, newest
    )
    self._log_requests(standing)
    is_known = standing.requested == self._state.requested
    return None if is_known else standing.requested

  def _log_requests(self, standing: steering.Standing) -> None:
    if standing.requested is None or standing.last <= self._logged_requests:
      return
    for change in standing.requested.changes:
      if change.request > self._logged_requests:
        self._place.log.info(
          "request %d (%s) is accepted: %s",
          change.request,
          change.source,
          course.describe(change),
        )
    for refusal in standing.refusals:
      self._place.log.warning("%s", refusal)
    self._logged_requests = standing.last

  def get_shortage(self) -> str:
    """Returns how many cores this syncer needs, if it cannot keep up."""
    meter = self._executor.writer.meter
    return meter.shortage if meter else ""

  def measure_silence(self, now_ns: int) -> Silence:
    """Returns for how long no round has been committed, and why."""
    if self.actor.state is not None:
      self._silence = self._meter.look(self._state, now_ns)
    return self._silence

  def _explain_silence(self) -> Job[None]:
    while True:
      yield Pause(_QUIET_NS)
      t, quiet_ns, why = self._silence
      if why and t == self._state.committed:
        quiet_s = quiet_ns // SECOND_NS
        self._place.log.warning("no commit for %d s: %s", quiet_s, why)

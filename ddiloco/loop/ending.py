"""Tells a loop whether a syncer is at work, and whether its own is needed.

A loop that keeps a syncer says so by an empty object, `loop/syncer.<m>.<life>`.
A loop that leaves can then tell whether a peer's syncer will take over.
"""

import contextlib
import math
import time
import uuid
from collections.abc import Iterable

from ddiloco.config import Config, LiveConfig
from ddiloco.config.types import SECOND_NS
from ddiloco.live.children import OwnSyncer
from ddiloco.live.run.monitor import Monitor, View
from ddiloco.live.setup import Setup
from ddiloco.protocol import blockages, course, keys, numbering
from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.messages import Lease, Member
from ddiloco.protocol.rules import Rules, rules_without_run
from ddiloco.store.interface import Exchange, ExchangeError

_PREFIX = "loop/syncer."
_INTERVAL_MAX_S = 60.0
_LOOK_S = 0.5
_PROBE_BYTES = 1 << 20  # that are written to tell whether the store is full
_SLOW_ROUNDS = 4  # whose usual time is added to a deadline
UNMERGED = "its last steps could not be merged"
NO_QUORUM = "too few learners remain for a quorum"


class IslandDiverged(FloatingPointError, RuntimeError):
  """Another process of the island has raised a `FloatingPointError`.

  So all of them take the same `except` branch. Like any failure of another
  process, it is a `RuntimeError` too.
  """


def announce_syncer(exchange: Exchange, learner: int, incarnation: int) -> None:
  """Records that this start of a learner keeps a syncer."""
  # Without the record, a peer only keeps its own syncer a little longer.
  with contextlib.suppress(ExchangeError):
    exchange.put(f"{_PREFIX}{learner}.{incarnation}", b"")


def select_with_syncer(
  exchange: Exchange, members: Iterable[Member]
) -> list[Member]:
  """Returns those of the members that keep a syncer."""
  try:
    names = set(exchange.list(_PREFIX))
  except ExchangeError:
    return []
  return [
    x for x in members if f"{_PREFIX}{x.learner}.{x.incarnation}" in names
  ]


def list_learners(exchange: Exchange, config: Config, since: int) -> set[int]:
  """Returns the learners that train, or have trained after this round."""
  monitor = Monitor(exchange, config)
  monitor.poll()
  # A killed learner never signs off, so only its round shows how old it is.
  warmup = numbering.get_warmup(monitor.view.commit)
  oldest = numbering.find_global_step(
    warmup, since - config.sync.interval_steps
  )
  later = numbering.find_global_step(warmup, since + 1)
  return {
    m
    for m, x in monitor.view.members.items()
    if (x.steps and x.seen >= later if x.left else x.seen >= oldest)
  }


def has_ended(config: Config, view: View) -> bool:
  """Whether the run has reached its stop."""
  rules = rules_without_run(config)
  return view.commit is not None and course.ended(rules, view.commit)


def make_error(learner: int, why: str) -> Exception:
  """Returns the error of a loop one of whose fragments cannot be merged."""
  is_diverged = why.startswith(blockages.DIVERGED)
  return (FloatingPointError if is_diverged else RuntimeError)(
    f"learner {learner} has left the run: {why}. The run has merged none of "
    f"these updates. {blockages.advise(why)}."
  )


def compute_stay_s(view: View, interval: int) -> float:
  """Returns for how long a loop keeps its syncer for peers that still train.

  That covers the interval in which its own last updates are due, and the time
  after which a killed peer counts as dead.
  """
  step_s = view.commit.step_ns / SECOND_NS if view.commit else 0.0
  return view.live.dead_after_s + min(interval * step_s, _INTERVAL_MAX_S)


def find_last_round(exchange: Exchange) -> int:
  """Returns the latest round for which any learner has sent an update."""
  rounds = map(keys.answer_round, exchange.list(keys.ANSWERS))
  return max(filter(None, rounds), default=0)


def read_lease(exchange: Exchange) -> bytes:
  """Returns the bytes of the lease, which a syncer at work keeps changing."""
  item = exchange.get(keys.lease(0))
  return b"" if item is None else item.value


def has_renewal(view: View, before: dict[int, Lease]) -> bool:
  """Whether a syncer that has loaded the run has renewed its lease since."""
  return any(
    lease != before.get(shard) and lease.pid and (lease.round or lease.quiet_ns)
    for shard, lease in view.leases.items()
  )


class LeaseMonitor:
  """Tells whether any syncer is at work, by the renewals of its lease."""

  def __init__(self, exchange: Exchange, every_s: float) -> None:
    self._exchange, self._every_s = exchange, every_s
    self._seen = b""
    self._looked_s: float | None = None

  def are_silent(self) -> bool:
    """Whether there was no renewal for a while; it seldom reads the store."""
    now_s, before_s = time.monotonic(), self._looked_s
    if before_s is not None and now_s - before_s < self._every_s:
      return False
    before, self._looked_s = self._seen, now_s
    try:
      self._seen = read_lease(self._exchange)
    except ExchangeError:
      return False
    return before_s is not None and self._seen == before


class MergeTimer:
  """Bounds the wait for the next commit, once no learner trains."""

  def __init__(self, exchange: Exchange, live: LiveConfig) -> None:
    self._exchange, self._live = exchange, live
    self._begun_s = time.monotonic()
    self._lease: bytes | None = None  # while a syncer may still be starting
    self._restarts = 0  # of the loop's own syncer

  def restart(self) -> None:
    """Counts from now."""
    self._begun_s = time.monotonic()

  def expect_syncer(self) -> None:
    """Allows a syncer the time to start: it has once the lease changes."""
    self._lease = read_lease(self._exchange)
    self.restart()

  def has_expired(self, view: View, own: OwnSyncer | None) -> bool:
    """Whether to give up. The loop's `own` syncer gets the time to restart."""
    may_start = own is not None and not own.error
    if own is not None and own.restarts != self._restarts:
      self._restarts = own.restarts
      self.expect_syncer()
    if self._lease is not None and self._lease != read_lease(self._exchange):
      self._lease = None
      self.restart()
    live, is_starting = self._live, may_start and self._lease is not None
    waited_s = time.monotonic() - max(view.commit_s, self._begun_s)
    return waited_s > max(
      live.dead_after_s, is_starting * live.start_deadline_s
    )


class MergeDeadline:
  """Bounds the time without progress for a loop that waits for its merges."""

  def __init__(self, setup: Setup, rules: Rules) -> None:
    self._rules, self._live = rules, setup.config.live
    self._exchange = setup.exchange
    self._monitor = Monitor(setup.exchange, setup.config)
    self._sign: tuple[int, ...] = ()
    self._since_s = self._looked_s = time.monotonic()
    self._allowed_s = self._live.start_deadline_s
    self._leases: dict[int, Lease] | None = None  # at the look before
    self._renewed_s = -math.inf

  def look_if_stalled(self, state: LearnerState) -> View | None:
    """Returns a new view of the run, if the learner has waited for a while."""
    now_s, view = time.monotonic(), self._monitor.view
    sign = state.seen, *(x.anchor for x in state.fragments)
    if sign != self._sign:
      self._sign, self._since_s = sign, now_s
    if now_s - max(self._since_s, self._looked_s) < _LOOK_S:
      return None
    following = state.get_rounds(self._rules).find_next()
    usual_ns = state.pace.measure(state.seen, following, state.fastest_ns)
    usual_ns += state.trip_ns + state.fetch_ns
    self._allowed_s = self._live.start_deadline_s
    self._allowed_s += _SLOW_ROUNDS * usual_ns / SECOND_NS
    self._monitor.poll()
    self._looked_s = time.monotonic()
    if self._leases is not None and has_renewal(view, self._leases):
      self._renewed_s = self._looked_s
    self._leases = dict(view.leases)
    is_stalled = self._looked_s - self._since_s > self._live.dead_after_s
    return view if is_stalled or self.has_passed() else None

  def has_passed(self) -> bool:
    """Whether there was no progress for too long."""
    return self._looked_s - self._since_s > self._allowed_s

  def lacks_quorum(self) -> bool:
    """Whether a syncer is at work, but waits for learners that do not send."""
    view, rules = self._monitor.view, self._rules
    if view.away or self._renewed_s <= self._since_s:
      return False
    if self.has_passed():
      return rules.quorum_min > 1 or rules.everybody
    return max(sum(map(view.is_live, view.members)), 1) < rules.quorum_min

  def make_error(self, learner: int) -> RuntimeError:
    """Returns the error for a deadline that has passed."""
    cause = self._find_cause()
    return RuntimeError(
      f"learner {learner}'s last steps are not merged, because for "
      f"{self._allowed_s:.0f} s (live.start_deadline_s) {cause}. The script "
      "still has its own weights: save them, or join a new run with them."
    )

  def _find_cause(self) -> str:
    url = self._exchange.url
    if self._monitor.view.away:
      return f"the exchange {url} does not answer"
    prefix = f"check-{uuid.uuid4().hex}/"
    try:
      self._exchange.put(f"{prefix}room", bytes(_PROBE_BYTES), durable=True)
      self._exchange.delete_prefix(prefix)
    except ExchangeError as error:
      return f"the exchange {url} has taken no writes: {error}"
    if self._renewed_s > self._since_s:
      return "the run's syncer has committed no round. Its log says why"
    return "no syncer has committed a round. Start one, or pass syncer=True"

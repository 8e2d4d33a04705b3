"""An operator who steers a simulated run, as `ddiloco steer` does."""

import collections
import random
from collections.abc import Callable

from ddiloco.config import Config
from ddiloco.config._steerable import INTERVAL, Values, find_least_interval
from ddiloco.engine._run import steering
from ddiloco.engine.ports import drive
from ddiloco.protocol import messages
from ddiloco.protocol._guard import conduct
from ddiloco.protocol._interval import numbering
from ddiloco.protocol._steering import course
from ddiloco.protocol.messages import Change, ChangeRequest, Commit
from ddiloco.sim.world import World

RATE_FACTOR = 30
_INTERVAL_FACTOR_MAX = 3
_ENDLESS = 1_000_000  # rounds
_AGAIN_NS = 100_000_000  # until it looks again for a run to steer


def _raise_rate(config: Config, commit: Commit, rng: random.Random) -> Values:
  return {"inner.learning_rate": config.inner.learning_rate * RATE_FACTOR}


def _lower_rate(config: Config, commit: Commit, rng: random.Random) -> Values:
  return {"inner.learning_rate": config.inner.learning_rate / RATE_FACTOR}


def _halve_outer_rate(
  config: Config, commit: Commit, rng: random.Random
) -> Values:
  return {"outer.learning_rate": config.outer.learning_rate / 2}


def _limit_rounds(config: Config, commit: Commit, rng: random.Random) -> Values:
  ahead = rng.randint(-1, 4 * config.sync.interval_steps)
  return {"stop.rounds": max(numbering.get_round(commit) + ahead, 1)}


def _limit_tokens(config: Config, commit: Commit, rng: random.Random) -> Values:
  return {"stop.tokens": round(commit.tokens * rng.uniform(0.9, 2.0)) + 1}


def _extend(config: Config, commit: Commit, rng: random.Random) -> Values:
  return {"stop.rounds": config.stop.rounds + _ENDLESS, "stop.tokens": 0}


def _mix(config: Config, commit: Commit, rng: random.Random) -> Values:
  return {"data.mixture": f"a={rng.randint(0, 3)},b={rng.randint(1, 3)}"}


def _change_interval(
  config: Config, commit: Commit, rng: random.Random
) -> Values:
  least, first = find_least_interval(config), config.sync.interval_steps
  bounds = rng.choice(((least, first), (first, _INTERVAL_FACTOR_MAX * first)))
  return {INTERVAL: rng.randint(*bounds)}


CHANGES: dict[str, Callable[[Config, Commit, random.Random], Values]] = {
  "raise_rate": _raise_rate,
  "lower_rate": _lower_rate,
  "outer_rate": _halve_outer_rate,
  "limit_rounds": _limit_rounds,
  "limit_tokens": _limit_tokens,
  "extend": _extend,
  "mixture": _mix,
}
KINDS = (*CHANGES, "exclude", "readmit")
# A feature of its own draws this one, so that no other seed's requests shift.
NEW_INTERVAL = "new_interval"
_ALL_CHANGES = CHANGES | {NEW_INTERVAL: _change_interval}


def list_intervals(world: World) -> list[int]:
  """Returns every H that a run has had, or has been asked to have."""
  stored = map(world.exchange.peek, world.exchange.list("steer/"))
  changes: list[Change | ChangeRequest] = [
    messages.decode(ChangeRequest, data or b"") for data in stored
  ]
  if world.commits:  # A restored run inherits changes without their requests.
    changes += course.of(world.commits[world.committed]).changes
  values = (dict(change.settings).get(INTERVAL) for change in changes)
  return [world.config.sync.interval_steps, *(int(x) for x in values if x)]


class Operator:
  """Requests changes, and follows them into the commits."""

  def __init__(self, world: World, rng: random.Random) -> None:
    self._world, self._rng = world, rng
    self._kinds: dict[int, str] = {}  # of its requests, by their numbers
    self._changes: tuple[Change, ...] = ()  # as of its newest request
    self._resting = False

  def plan(self, at_ns: int, kind: str) -> None:
    """Requests one of the `KINDS` later, or as soon as there is a run."""

    def act() -> None:
      if self._resting:
        return
      if self._world.commits:
        self.request(kind)
      else:
        self.plan(_AGAIN_NS, kind)

    self._world.heap.after(at_ns, act)

  def rest(self) -> None:
    """Drops the requests that have been planned but not made."""
    self._resting = True

  def request(self, kind: str) -> None:
    """Requests one of the `KINDS` now, if the run has room for it."""
    config = self._world.config
    if kind in _ALL_CHANGES:
      self._post(kind)
      return
    excluded = self._list_excluded()
    others = [m for m in range(config.learners.count) if m not in excluded]
    if kind == "readmit" and excluded:
      self._post(kind, readmit=excluded)
    elif kind == "exclude" and len(others) > config.quorum:
      self._post(kind, exclude=(self._rng.choice(others),))

  def _post(self, kind: str, **learners: tuple[int, ...]) -> None:
    world = self._world
    commit = world.commits[world.committed]

    def wanted(standing: steering.Standing) -> Values:
      if learners:
        return {}
      return _ALL_CHANGES[kind](standing.config, commit, self._rng)

    nonce = str(len(self._kinds))
    job = steering.post(
      world.config, world.genesis, commit, "steer", wanted, nonce, **learners
    )
    standing = drive(job, world.exchange.at_once)
    self._kinds[standing.last], self._changes = kind, standing.changes

  def _list_excluded(self) -> tuple[int, ...]:
    """The learners that are excluded once its requests have been applied."""
    health = conduct.read(self._world.commits[self._world.committed])
    health = conduct.apply_requests(health, self._changes)
    return tuple(x.learner for x in health.learners if x.excluded)

  def is_obeyed(self) -> bool:
    """Whether all of its requests are in force."""
    return self.count_effects().total() == len(self._kinds)

  def has_limited(self) -> bool:
    """Whether its newest word on the budget is a limit within reach."""
    budgets = ("limit_rounds", "limit_tokens", "extend")
    kinds = [kind for kind in self._kinds.values() if kind in budgets]
    return bool(kinds) and kinds[-1] != "extend"

  def has_extended_too_late(self) -> bool:
    """Whether a request that the last commit has missed raises the limit.

    The run then waits to be resumed, and so does a learner that joins it.
    """
    world = self._world
    commit = world.commits[world.committed]
    job = steering.is_over(world.config, world.genesis, commit)
    return not drive(job, world.exchange.at_once)

  def count_effects(self) -> collections.Counter[str]:
    """Counts its requests that are in force, by kind."""
    world = self._world
    if not self._kinds:
      return collections.Counter()
    return collections.Counter(
      self._kinds[change.request]
      for change in course.of(world.commits[world.committed]).changes
      if change.request in self._kinds and change.round <= world.committed
    )

"""What the world is like after something has happened in it; for `explore`.

Every state is a value: what happens gives a new one. A store that loses
nothing, and the machines' commands carried out on it: answers and commits are
under way until they arrive, checks take their time, merges and sweeps happen
at once.
"""

import functools
from typing import Any

import msgspec
from msgspec.structs import replace

from ddiloco.protocol.invariants import InvariantError
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.learner_types import (
  AnswerWritten,
  Fetched,
  FetchFailed,
  Joined,
  LearnerState,
  Settle,
  StepDone,
)
from ddiloco.protocol.messages import AnswerHeader, Commit
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.syncer_types import (
  AnswerChecked,
  Committed,
  Drop,
  MemberSeen,
  Merge,
  Merged,
  Opened,
  Sweep,
)
from tests.protocol.scenario import first_commit, fragment_state
from tests.sim import small_world
from tests.sim.small_world import LATER_NS, NOW_NS, STEP_NS

_RESTING = "resting"  # a learner in a step that takes for ever


class World(msgspec.Struct, frozen=True, gc=False):
  """One state; actors, headers, commits and operations are numbers."""

  syncer: int
  held: frozenset[AnswerId]  # answers inspected, ready to be merged
  learners: tuple[int, ...]
  commits: tuple[int, ...]  # ascending; those somebody may still read
  headers: frozenset[int]  # answers to rounds that are not committed
  objects: frozenset[tuple[int, int, int]]  # (version, fragment, epoch)
  pending: frozenset[int]  # operations under way
  lives: tuple[int, ...]  # the newest of every learner
  steps_left: tuple[int, ...]  # of every learner, all its lives together
  epoch: int  # the newest of the syncer
  crashes: int  # how many more there may be


class Happenings:
  """Everything that can happen to a world, each as a function of it."""

  def __init__(self, rules: Rules, numbers: small_world.Numbers):
    """Takes the run's rules, and the numbers of all values."""
    self._rules, self._values = rules, numbers.values
    self.actors = small_world.Actors(rules, numbers)
    self._number = numbers.of
    # One object for all equal sets: there are few of them, in many worlds.
    self._shared = functools.cache(lambda items: items)
    self._after = functools.cache(self._after)
    self._down, self._resting = numbers.of(None), numbers.of(_RESTING)

  def first(self, learners: int, crashes: int, steps_max: int) -> World:
    """Everybody has just started, and the syncer knows it."""
    rules = self._rules
    commit = first_commit(rules)
    world = World(
      syncer=self._down,
      held=frozenset(),
      learners=(self._down,) * learners,
      commits=(self._number(commit),),
      headers=frozenset(),
      objects=frozenset((0, p, 1) for p in range(rules.schedule.num_fragments)),
      pending=frozenset(),
      lives=(0,) * learners,
      steps_left=(steps_max,) * learners,
      epoch=0,
      crashes=crashes,
    )
    world = self.start_syncer(world)
    for m in range(learners):
      world = self.start_learner(world, m)
      world = self.tell_syncer(world, MemberSeen(m, 1, 0, False))
    return world

  # --- Lives ----------------------------------------------------------------

  def start_learner(self, world: World, m: int) -> World:
    """A new life joins at the newest commit."""
    commit = self.newest(world)
    n = world.lives[m] + 1
    event = Joined(
      learner=m,
      incarnation=n,
      seen=commit.round,
      run_tokens=0,
      versions=commit.versions,
      next_sample=0,
    )
    world = replace(world, lives=_changed(world.lives, m, n))
    return self.tell_learner(world, m, event)

  def step_learner(self, world: World, m: int) -> World:
    """An inner step ends as a round is due, or long after it was answered."""
    state = self._values[world.learners[m]]
    left = _changed(world.steps_left, m, world.steps_left[m] - 1)
    late = state.answers and not state.writing
    gap = self._rules.schedule.next_round(state.seen) - state.seen
    now_ns = LATER_NS if late else NOW_NS + gap * STEP_NS
    event = StepDone(state.step + 1, 1, 0, 0.0, 0)
    return self.tell_learner(replace(world, steps_left=left), m, event, now_ns)

  def crash_learner(self, world: World, m: int) -> World:
    """A life ends; what it was writing may still arrive."""
    return replace(
      world,
      learners=_changed(world.learners, m, self._down),
      crashes=world.crashes - 1,
    )

  def start_syncer(self, world: World) -> World:
    """A new life goes on from the newest commit."""
    epoch, commit = world.epoch + 1, self.newest(world)
    keep = set()
    for p, ref in enumerate(commit.fragments):
      before = self._rules.schedule.version_before(p, ref.version)
      keep |= {(ref.version, p), (before, p)}
    world = replace(
      self._without_syncer(world),
      # As the plane's `sweep_all` does.
      objects=frozenset(
        (version, p, n)
        for version, p, n in world.objects
        if version > commit.round or (version, p) in keep
      ),
      epoch=epoch,
    )
    digest = small_world.digest(commit)
    return self.tell_syncer(world, Opened(epoch, commit, digest))

  def crash_syncer(self, world: World) -> World:
    """A life ends; the commit it was creating may still arrive."""
    return replace(self._without_syncer(world), crashes=world.crashes - 1)

  def _without_syncer(self, world: World) -> World:
    return replace(
      world,
      syncer=self._down,
      held=frozenset(),
      pending=frozenset(
        [x for x in world.pending if self._values[x][0] != "check"]
      ),
    )

  # --- Operations under way: each named by its kind -------------------------

  def publish(self, world: World, number: int) -> World:
    """An answer becomes visible, and its writer knows."""
    header = self._values[number]
    world = replace(world, headers=world.headers | {number})
    if not self._writes(world, header):
      return world
    event = AnswerWritten(header.round, header.attempt)
    return self.tell_learner(world, header.learner, event)

  def fetch(
    self, world: World, m: int, t: int, epoch: int, fragments: tuple[int, ...]
  ) -> World:
    """A round's fragments are fetched, or found to be gone."""
    if all((t, p, epoch) in world.objects for p in fragments):
      return self.tell_learner(world, m, Fetched(t))
    return self.tell_learner(world, m, FetchFailed(t, "gone"))

  def check(self, world: World, *key: int) -> World:
    """An answer is found to be sound."""
    norms = (1,) * len(self._rules.schedule.fragments(key[0]))
    world = replace(world, held=world.held | {key})
    return self.tell_syncer(world, AnswerChecked(AnswerId(*key), None, norms))

  def _merge(self, world: World, command: Merge) -> World:
    t, epoch = command.round, world.epoch
    for item in command.counted:
      _require(AnswerId.of(t, item) in world.held, f"{item} of {t} is held")
    due = self._rules.schedule.fragments(t)
    stored = {(t, p, epoch) for p in due}
    world = replace(world, objects=world.objects | stored)
    state = fragment_state(t, epoch)
    return self.tell_syncer(world, Merged(t, (state,) * len(due)))

  def create(self, world: World, number: int) -> World:
    """The create of a commit takes effect, or comes too late."""
    commit = self._values[number]
    won = commit.round > self.newest(world).round
    if won:
      self._check_commit(world, commit)
      world = replace(world, commits=(*world.commits, number))
    if not self._writes(world, commit):
      return world
    digest = small_world.digest(commit)
    event = Committed(commit.round, won, digest)
    return self.tell_syncer(world, event)

  # --- Machines and their commands ------------------------------------------

  def tell_learner(
    self, world: World, m: int, event: Any, now_ns: int = NOW_NS
  ) -> World:
    """The machine's transition, and what it asks for."""
    done = self.actors.step(world.learners[m], now_ns, event)
    for command in done.commands:
      if isinstance(command, Settle):
        _require(
          command == Settle(event.round, event.counted_attempt),
          f"learner {m} settles what commit {event.round} counts: {command}",
        )
    actor = done.actor if world.steps_left[m] else self._resting
    return replace(
      world,
      learners=_changed(world.learners, m, actor),
      pending=world.pending | done.operations,
    )

  def tell_syncer(
    self, world: World, event: Any, now_ns: int = NOW_NS
  ) -> World:
    """The machine's transition, and what it asks for."""
    done = self.actors.step(world.syncer, now_ns, event)
    world = replace(
      world, syncer=done.actor, pending=world.pending | done.operations
    )
    for command in done.commands:
      match command:
        case Drop():
          world = replace(world, held=world.held - {command.key})
        case Merge():
          world = self._merge(world, command)
        case Sweep():
          objects = [o for o in world.objects if o[:2] not in command.states]
          world = replace(world, objects=frozenset(objects))
    return world

  # --- What must hold for the whole -----------------------------------------

  def _check_commit(self, world: World, commit: Commit) -> None:
    """Called with a commit that is about to be there."""
    t, rules, newest = commit.round, self._rules, self.newest(world)
    _require(
      t == rules.schedule.next_round(newest.round)
      and commit.previous == small_world.digest(newest),
      f"commit {t} follows commit {newest.round}",
    )
    headers = [self._values[number] for number in world.headers]
    offered = {AnswerId.of(x.round, x): x.contributions for x in headers}
    for item in commit.counted:
      key = AnswerId.of(t, item)
      _require(
        offered.get(key) == item.contributions,
        f"commit {t} counts what {key} offers",
      )
    for p, ref in enumerate(commit.fragments):
      _require(
        ref.version == rules.schedule.version_before(p, t + 1)
        and (ref.version, p, ref.epoch) in world.objects,
        f"commit {t} names the newest version of fragment {p}, and it exists",
      )

  # --- Small things ---------------------------------------------------------

  def newest(self, world: World) -> Commit:
    """The newest commit there is."""
    return self._values[world.commits[-1]]

  def _writes(self, world: World, record: AnswerHeader | Commit) -> bool:
    """Whether the life that writes a record is still there."""
    if isinstance(record, Commit):
      state = self._values[world.syncer]
      return state is not None and state.epoch == record.epoch
    state = self._values[world.learners[record.learner]]
    return steps(state) and state.incarnation == record.incarnation

  def forget(self, world: World) -> World:
    """The world without what nobody will look at again."""
    values, newest = self._values, self.newest(world).round
    # One that lives may not know of the newest commit yet.
    syncer = values[world.syncer]
    closed = newest if syncer is None else syncer.committed
    oldest = closed
    for number in world.learners:
      if steps(values[number]):
        oldest = min(oldest, values[number].seen)
    pending = [x for x in world.pending if self._matters(world, x, newest)]
    held = [key for key in world.held if key[0] > closed]
    return replace(
      world,
      held=self._shared(frozenset(held)),
      commits=self._after(world.commits, oldest) or world.commits[-1:],
      headers=self._after(world.headers, closed),
      objects=self._shared(world.objects),
      pending=self._shared(frozenset(pending)),
    )

  def _after(self, numbers: Any, t: int) -> Any:
    """Those records of a tuple or set that are of later rounds than t."""
    return type(numbers)(x for x in numbers if self._values[x].round > t)

  def _matters(self, world: World, operation: int, newest: int) -> bool:
    """Whether an operation still changes anything."""
    kind, about, *_ = self._values[operation]
    if kind == "check":
      return about > self._values[world.syncer].committed
    if kind == "fetch":
      return steps(self._values[world.learners[about]])
    record = self._values[about]
    return record.round > newest or self._writes(world, record)


def steps(learner: Any) -> bool:
  """Whether a learner is there and goes on stepping."""
  return isinstance(learner, LearnerState) and not learner.done


def _changed(
  numbers: tuple[int, ...], index: int, number: int
) -> tuple[int, ...]:
  return (*numbers[:index], number, *numbers[index + 1 :])


def _require(ok: bool, promise: str) -> None:
  if not ok:
    raise InvariantError(f"small world: {promise}")

"""Injects defects into a simulated run, and checks the guard's verdicts.

A stored object may be lost or corrupted, as by a clean-up or a bad disk. A
process may be stuck, and is ended once its watchdog finds that. The updates of
one fragment may be spoiled while those of all others stay sound.

A learner may also compute wrong numbers, and the guard's verdicts are then
compared with the truth. The guard must keep garbage out of the model wherever
the protocol says that it can, and must leave sound learners alone.
"""

import dataclasses
import heapq
import random
from collections.abc import Collection

from ddiloco.checks.swarm import goals
from ddiloco.checks.swarm.stand_ins import FragmentFault, Spoilt, SwarmCompute
from ddiloco.config import Config
from ddiloco.config.types import Refusal
from ddiloco.engine.learner.life import LearnerLife
from ddiloco.engine.syncer.life import SyncerLife
from ddiloco.protocol import blockages, course, keys, messages
from ddiloco.protocol.guard import conduct
from ddiloco.protocol.invariants import InvariantError
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.learner import DISMISSED
from ddiloco.protocol.messages import Change, ChangeRequest, Commit, Counted
from ddiloco.sim.null_arrays import ANSWER_BYTES
from ddiloco.sim.process import Process
from ddiloco.sim.world import World


def damage_object(world: World, rng: random.Random) -> None:
  """Damages a step, the parameters or the outer state of a stored version.

  It is mostly one of the newest commit's, which no learner has read yet.
  """
  versions = {
    name: parts[0]
    for name in world.exchange.list(keys.STATES)
    if (parts := keys.state_parts(name)) and parts[0] <= world.committed
  }
  newest = [name for name, t in versions.items() if t == world.committed]
  key = rng.choice(newest if rng.random() < 0.7 else list(versions))
  world.audit.damaged.add(key)
  if rng.random() < 0.5:
    world.exchange.delete(key)
  else:
    world.exchange.put(key, b"noise")


def patrol_hung(world: World, process: Process) -> None:
  """Asks a process's watchdog from now on, as a thread of a live one does."""
  assert isinstance(process.life, LearnerLife | SyncerLife)
  watchdog = process.life.watchdog

  def look() -> None:
    stall = watchdog.look(process.clock.now_ns(), watchdog.interval_ns)
    if stall is not None and stall.fatal:
      world.crash(process.who)
    else:
      world.heap.after(watchdog.interval_ns, process.guard(look))

  look()


class Trial:
  """One fault of a fragment, in one learner's process or in those of all."""

  def __init__(
    self,
    world: World,
    compute: SwarmCompute,
    present: list[str],
    rng: random.Random,
  ) -> None:
    """Begins the fault. A restart always cures it."""
    self._world = world
    self._fragment = rng.randrange(world.rules.schedule.num_fragments)
    names = present if rng.random() < 0.5 else [rng.choice(present)]
    self._victims = [world.processes[name] for name in names]
    peers = [world.processes[x].number for x in present if x not in names]
    self._capable_peers = sum(goals.is_capable(world, m) for m in peers)
    how = rng.choice(list(Spoilt))
    self._is_lasting = how is Spoilt.SIZE or rng.random() < 0.6
    self._faults = [
      FragmentFault(self._fragment, how, self._is_lasting) for _ in names
    ]
    for process, fault in zip(self._victims, self._faults, strict=True):
      compute.spoil_fragment(process.number, fault)

  def make_goals(self) -> goals.Goals:
    """Returns the goals that a lasting fault ends every capable victim."""
    return {
      f"{x.name} to end because of fragment {self._fragment}": _ends(x)
      for x in self._victims
      if self._is_lasting and goals.is_capable(self._world, x.number)
    }

  def finish(self) -> int:
    """Ends the fault and checks who has ended; returns the spoilt updates."""
    for fault in self._faults:
      fault.is_over = True
    for process in self._victims:
      reason = process.actor.state.stopping if process.actor else ""
      if reason.startswith(blockages.REASONS):
        self._check_ending(process, reason)
    return sum(fault.hits for fault in self._faults)

  def _check_ending(self, process: Process, reason: str) -> None:
    if f"'tensor {self._fragment}'" not in reason:
      raise InvariantError(
        f"{process.name} must name the tensor of fragment {self._fragment}, "
        f"but says that {reason}"
      )
    rules = self._world.rules
    waits = rules.everybody or rules.has_close_rule
    is_cured = self._capable_peers >= rules.quorum_min and not waits
    if is_cured and not self._is_lasting:
      raise InvariantError(
        f"a version would have cured {process.name}, but it has ended: {reason}"
      )


def _ends(process: Process) -> goals.Goal:
  return lambda: not process.alive


_HARMLESS_WEIGHT = 0.01


def get_garbage_factor(config: Config) -> float:
  """Returns a size that the guard must refuse, whatever an update's steps."""
  return 1e3 if config.sync.peer_factor else 1e5


@dataclasses.dataclass(frozen=True, slots=True)
class Defect:
  """From a round on, a learner's updates are too large by a factor."""

  learner: int
  round: int
  factor: float
  in_hardware: bool  # False: a restart without the optimizer state ends it.


class Referee:
  """Watches the commits of one world."""

  def __init__(
    self,
    world: World,
    compute: SwarmCompute,
    defect: Defect | None,
    spoilt: Collection[int],
  ) -> None:
    """Takes the learners whose updates a fault script multiplies, too."""
    self._world, self._compute, self._spoilt = world, compute, spoilt
    self._defect = defect  # until it begins
    self._tainted = False  # A wrong update has entered the model.
    self.refusals = 0  # and limited updates, of learners with the defect

  def repair(self) -> None:
    """Ends a defect of the hardware. One of the state is for the run to end."""
    self._defect = None
    self._compute.broken.clear()

  def note_commit(self, commit: Commit) -> None:
    """Checks a new commit, and begins the defect if it is due."""
    self._check_merged(commit)
    self._check_refused(commit)
    self._check_excluded(commit)
    defect = self._defect
    if defect is not None and commit.round >= defect.round:
      self._defect = None
      if defect.in_hardware:
        self._compute.broken.add(defect.learner)
      else:
        self._compute.corrupt_state(defect.learner)

  def note_end(self, process: Process, reason: str) -> None:
    """Checks that no sound learner is dismissed, except by the operator."""
    m = process.number
    if not reason.startswith(DISMISSED) or not self._is_sound(m):
      return
    changes = self._list_changes()
    if not any(m in (change.exclude or ()) for change in changes):
      raise InvariantError(
        f"{process.name} is sound and must not be dismissed, but {reason}"
      )

  def must_refuse(self) -> bool:
    """Whether the guard has all that it needs to recognize the garbage.

    Two faulty learners confirm each other, and a changed rate that the program
    does not report may explain any size.
    """
    world, compute = self._world, self._compute
    return (
      compute.factor >= get_garbage_factor(world.config)
      and len(compute.unsound) == 1
      and not self._spoilt
      and not self._count_rate_changes(world.commits[world.committed])
    )

  def must_exclude(self, learner: int) -> bool:
    """Whether the guard has also seen the learner's loss rise."""
    health = conduct.read(self._world.commits[self._world.committed])
    has_evidence = conduct.is_suspect(conduct.find(health, learner))
    return has_evidence and self.must_refuse() and not self._tainted

  def _is_sound(self, learner: int) -> bool:
    return learner not in self._compute.unsound and learner not in self._spoilt

  def _count_rate_changes(self, commit: Commit) -> int:
    changes = course.of(commit).changes
    return sum("inner.learning_rate" in dict(x.settings) for x in changes)

  def _check_merged(self, commit: Commit) -> None:
    for item in commit.counted if self._compute.wrong else ():
      key = keys.answer_header(*AnswerId.of(commit.round, item))
      _, data = messages.decode_answer(self._world.exchange.peek(key) or b"")
      # The history follows an update that has no peer, however it is scaled.
      effect = (item.weight or 1) if len(commit.counted) > 1 else 1
      for i in range(len(item.contributions)):
        norm = data[i * ANSWER_BYTES : (i + 1) * ANSWER_BYTES]
        share = self._compute.wrong.get(norm, 0.0)
        if not share or effect <= _HARMLESS_WEIGHT:
          continue
        if (
          share == 1
          and not (item.scale or self._tainted)
          and self.must_refuse()
          and self._had_peers(commit, item.learner)
        ):
          raise InvariantError(
            f"commit {commit.round} must scale down learner {item.learner}, "
            f"whose update is {self._compute.factor:g} times too large"
          )
        # A few wrong steps among many may pass, and move the limit.
        self._tainted = True

  def _had_peers(self, commit: Commit, learner: int) -> bool:
    """Whether a learner had peers in each commit that may have judged it.

    A learner without peers has no limit.
    """
    rules = self._world.rules
    earlier = [t for t in self._world.commits if t < commit.round]
    known = heapq.nlargest(rules.schedule.overlap + 1, earlier)
    healths = (conduct.read(self._world.commits[t]) for t in known)
    return all(
      conduct.list_peers(x.learners, learner, commit.round, rules)
      for x in healths
    )

  def _check_refused(self, commit: Commit) -> None:
    refused = [x.learner for x in commit.refused if x.reason is Refusal.OUTLIER]
    limited = [x.learner for x in commit.counted if x.scale]
    self.refusals += sum(m in self._compute.unsound for m in refused + limited)
    sound = [
      x.learner
      for x in commit.counted
      if x.scale and self._is_sound(x.learner) and self._knows_rate(commit, x)
    ]
    if sound:
      raise InvariantError(
        f"commit {commit.round} must not scale down the sound update of "
        f"learner {sound[0]}"
      )
    # A fault script multiplies updates, but does not raise the loss.
    if sound := [m for m in refused if m not in self._compute.unsound]:
      raise InvariantError(
        f"commit {commit.round} must not refuse the update of learner "
        f"{sound[0]} as an outlier, because its loss has not risen"
      )

  def _knows_rate(self, commit: Commit, item: Counted) -> bool:
    """Whether an update reports its rate, or nobody has asked for another.

    An update from a snapshot has no metrics.
    """
    key = keys.answer_header(*AnswerId.of(commit.round, item))
    header, _ = messages.decode_answer(self._world.exchange.peek(key) or b"")
    if header.training and header.training.learning_rate is not None:
      return True
    changes = self._list_changes()
    return not any("inner.learning_rate" in dict(x.settings) for x in changes)

  def _list_changes(self) -> list[Change | ChangeRequest]:
    """A process may follow a request before any commit lists it."""
    world = self._world
    stored = map(world.exchange.peek, world.exchange.list("steer/"))
    return [
      *course.of(world.commits[world.committed]).changes,
      *(messages.decode(ChangeRequest, data or b"") for data in stored),
    ]

  def _check_excluded(self, commit: Commit) -> None:
    """Allows for the updates that had been accepted before an exclusion."""
    schedule = self._world.rules.schedule
    t = commit.round - schedule.interval - schedule.overlap
    before = schedule.previous_round(max(t, 1))
    while before and before not in self._world.commits:  # It was grouped.
      before = schedule.previous_round(before)
    earlier = self._world.commits.get(before)
    if earlier is None:
      return  # It is older than the snapshot that this run was restored from.
    for item in commit.counted:
      record = conduct.find(conduct.read(earlier), item.learner)
      if item.incarnation <= record.dismissed_life:
        raise InvariantError(
          f"commit {commit.round} must not merge start {item.incarnation} of "
          f"learner {item.learner}, which was dismissed by round {t}"
        )

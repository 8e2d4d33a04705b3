"""Ends learners as users' loops end, and checks the model that they leave.

Every step of a loop that leaves must be merged once. Some loops end with a step
that is far too large.

The product decides on the final model from the newest commit and the loops'
offers. The swarm judges that decision by the whole history of commits instead.
It does so for every subset of the offers, because any loop may be killed before
it has stored its weights. A learner that stays counts as killed too.
"""

import collections
import itertools
import random
from collections.abc import Mapping

from ddiloco.checks.swarm import goals
from ddiloco.checks.swarm.stand_ins import SwarmCompute
from ddiloco.config import seconds_to_ns
from ddiloco.config.types import Refusal
from ddiloco.protocol import backlog
from ddiloco.protocol import final as final_lib
from ddiloco.protocol.final import Final, LastStep, Start
from ddiloco.protocol.invariants import InvariantError
from ddiloco.protocol.learner_options import LEFT
from ddiloco.protocol.learner_types import LearnerState, StepDone
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.verdict import is_negligible
from ddiloco.sim.process import Process
from ddiloco.sim.world import World

_SPIKE_SHARE = 0.3  # of the trials in which the guard is on


class StepLog:
  """Remembers the last step that each learner's process has finished."""

  def __init__(self) -> None:
    self._states: dict[Process, LearnerState] = {}
    self.last_steps: dict[Process, LastStep] = {}

  def note(self, process: Process, event: object) -> None:
    """Takes an event that a process has just handled."""
    if process.actor and isinstance(state := process.actor.state, LearnerState):
      if type(event) is StepDone and process in self._states:
        self.last_steps[process] = LastStep(self._states[process], event.tokens)
      self._states[process] = state


class LeavingTrial:
  """One learner leaves, or as many as the quorum allows, within an interval."""

  def __init__(
    self,
    world: World,
    compute: SwarmCompute,
    present: list[str],
    rng: random.Random,
    steps: StepLog,
  ) -> None:
    """Chooses the learners and their moments."""
    self._world, self._compute, rules = world, compute, world.rules
    self._steps = steps
    processes = [world.processes[name] for name in present]
    alive = [x for x in processes if x.alive and x.actor]
    staying = rules.quorum_min if rules.quorum_min > 1 else 0
    most = max(len(alive) - staying, 0)
    self._leavers = rng.sample(alive, rng.choice((min(most, 1), most)))
    self._last_states: dict[Process, LearnerState] = {}
    span = rng.choice((1, rules.schedule.interval))
    span_ns = span * seconds_to_ns(world.config.sim.step_s)
    for process in self._leavers:
      end = process.guard(self._end, process)
      world.heap.after(rng.randrange(span_ns), end)
    has_spike = rules.outlier_permille and rng.random() < _SPIKE_SHARE
    self._spiked = self._leavers[:1] if has_spike else []

  def _end(self, process: Process) -> None:
    assert process.actor is not None
    self._last_states[process] = process.actor.state
    if process.actor.state.stepping:
      self._compute.take_back_step(process.number)
    if process in self._spiked:
      self._compute.spoil_last_step(process.number)
    process.end_loop()

  def make_goals(self) -> goals.Goals:
    """Returns the goals that the capable learners among them have left."""
    return {
      f"{x.name} to leave": _has_ended(x)
      for x in self._leavers
      if goals.is_capable(self._world, x.number)
    }

  def finish(self) -> collections.Counter[str]:
    """Checks the learners that have left; returns what has taken effect."""
    left = [
      x
      for x in self._last_states
      if x.actor and x.actor.state.stopping == LEFT
      if goals.is_capable(self._world, x.number)
    ]
    if self._world.rules.keeps_progress:
      for process in left:
        self._check_merged(process.name, self._last_states[process])
    effects = collections.Counter(leaving=len(left))
    stepped = [x for x in left if x in self._steps.last_steps]
    for count in range(1, len(stepped) + 1):
      for survivors in itertools.combinations(stepped, count):
        effects[self._check_final(survivors)] += 1
    return effects

  def _check_merged(self, name: str, last: LearnerState) -> None:
    """Requires that later commits have merged each unmerged step once."""
    later = [x for t, x in self._world.commits.items() if t > last.seen]
    if any(_has_refused(commit, last.learner) for commit in later):
      return  # A refusal drops steps on purpose.
    merged = [view.merged_steps for view in last.fragments]
    for commit in later:
      if counted := commit.counted_of(last.learner, last.incarnation):
        for item in counted.contributions:
          merged[item.fragment] += item.steps
    for p, view in enumerate(last.fragments):
      is_lost = backlog.must_drop(last, view, view.seen, self._world.rules)
      if merged[p] != view.steps and not is_lost:
        raise InvariantError(
          f"every step of a loop that leaves must be merged once, but {name} "
          f"has {merged[p]} of its last {view.steps} merged in fragment {p}"
        )

  def _check_final(self, survivors: tuple[Process, ...]) -> str:
    """Checks the final model of these loops' weights; returns its kind."""
    world, offers, anchors = self._world, [], {}
    for process in survivors:
      assert process.actor is not None
      step = self._steps.last_steps[process]
      offers.append(final_lib.describe(step, process.actor.state))
      anchors[offers[-1].start] = [x.anchor for x in step.state.fragments]
    newest = world.commits[world.committed]
    if (final := final_lib.propose(offers, newest, 0, has_peers=False)) is None:
      return "final_commit"  # It has what was merged, and nothing else.
    previous = 0
    for t, commit in sorted(world.commits.items()):
      for p in range(len(commit.fragments)):
        if previous < commit.fragments[p].version:
          _check_version(final, anchors, commit, p)
      previous = t
    return "final_mean"


def _has_refused(commit: Commit, learner: int) -> bool:
  """A refused update is listed with the merged ones if the quorum needs it."""
  weightless = [x.learner for x in commit.counted if is_negligible(x.weight)]
  return learner in weightless or learner in [x.learner for x in commit.refused]


def _check_version(
  final: Final, anchors: Mapping[Start, list[int]], commit: Commit, p: int
) -> None:
  """Compares a final model with the commit of a version of fragment p."""
  version, terms = commit.fragments[p].version, final.list_terms(p)
  refused = {
    (x.learner, x.incarnation)
    for x in commit.refused
    if x.reason is Refusal.OUTLIER
  }
  for x in commit.counted:
    start = x.learner, x.incarnation
    refused = refused | {start} if x.scale or x.weight else refused - {start}
    has_steps = any(y.fragment == p and y.steps for y in x.contributions)
    is_applied = any(anchors[term][p] >= version for term in terms)
    if has_steps and not is_applied and start not in terms:
      raise InvariantError(
        f"the final model must have every merged step, but it lacks learner "
        f"{x.learner}'s in version {version} of fragment {p}"
      )
  for start in sorted(refused & terms.keys()):
    if anchors[start][p] < version:
      raise InvariantError(
        f"the final model must have nothing that was refused, but it has what "
        f"commit {commit.round} has held back of learner {start[0]}"
      )


def _has_ended(process: Process) -> goals.Goal:
  return lambda: not process.alive

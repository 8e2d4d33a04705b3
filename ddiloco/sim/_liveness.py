"""What the swarm requires of each learner: bounded resources, and merges."""

import collections
from collections.abc import Callable

from ddiloco.config import learner_value
from ddiloco.engine.learner_plane import LearnerPlane
from ddiloco.protocol._backlog import attempts, downloads
from ddiloco.protocol.invariants import InvariantError
from ddiloco.protocol.learner_types import LearnerState
from ddiloco.sim.process import Process
from ddiloco.sim.world import World

Goal = Callable[[], bool]
_DELAYS_A_ROUND = 26  # one-way, if updates and steps travel in parts


def check_backlog(world: World, process: Process) -> None:
  """Raises `InvariantError` if a learner has too many downloads or updates."""
  actor = process.actor
  if actor is None or not isinstance(state := actor.state, LearnerState):
    return
  rounds = [t for t, _ in state.fetching]
  distinct = set(map(world.rules.schedule.fragments, rounds))
  if len(rounds) > min(len(distinct), downloads.OPEN_MAX):
    raise InvariantError(
      f"{process.name} must have at most one open download for each fragment "
      f"and {downloads.OPEN_MAX} in all, but downloads rounds {rounds}"
    )
  if all(answer.attempts <= attempts.HELD_MAX for answer in state.answers):
    return
  assert isinstance(actor.plane, LearnerPlane)
  held = collections.defaultdict(set)
  for item in actor.plane.arrays.capture().attempts:
    held[item.round, item.contributions[0].anchor].add(item.contributions)
  limit = attempts.HELD_MAX + (state.closing is not None)
  for (t, _), updates in held.items():
    if len(updates) > limit:
      raise InvariantError(
        f"{process.name} must have at most {limit} held updates for round {t}, "
        f"not {len(updates)}"
      )


def make_goals(world: World, alive: list[str]) -> dict[str, Goal]:
  """What the live learners must achieve from now on, by description."""
  goals = {}
  for name in alive:
    process = world.processes[name]
    if world.rules.paced:
      goals[f"{name} to catch up"] = _catches_up(world, process)
    if _is_capable(world, process.number):
      goals[f"a merge of {name}"] = _is_merged(world, process)
  return goals


def _catches_up(world: World, process: Process) -> Goal:
  """Tests whether a learner has applied all that is committed now."""
  schedule = world.rules.schedule
  fragments = range(schedule.num_fragments)
  versions = [
    schedule.version_before(p, world.committed + 1) for p in fragments
  ]

  def has_caught_up() -> bool:
    if not process.alive or process.actor is None:
      return not process.alive
    pairs = zip(process.actor.state.fragments, versions, strict=True)
    return all(view.anchor >= version for view, version in pairs)

  return has_caught_up


def _is_merged(world: World, process: Process) -> Goal:
  """Tests whether a commit after the newest one has merged a learner."""
  checked, merged = max(world.committed, 0), False

  def is_merged() -> bool:
    nonlocal checked, merged
    while not merged and checked < world.committed:
      checked = world.rules.schedule.next_round(checked)
      counted = world.commits[checked].counted
      merged = any(item.learner == process.number for item in counted)
    return merged or not process.alive

  return is_merged


def _is_capable(world: World, learner: int) -> bool:
  """Whether a learner can send an update before its round is due.

  Within an interval it must download a version, finish the step in progress,
  take another and upload the result. Rounds without a pace close on the first K
  updates, which may always be those of the same learners.
  """
  config, sim = world.config, world.config.sim
  steps_s = [
    sim.step_s * learner_value(config.learners.slowdown, m)
    for m in range(config.learners.count)
  ]
  delay_s = sim.delay_s + max(sim.distance_s)
  needed_s = 2 * steps_s[learner] + sim.merge_s + _DELAYS_A_ROUND * delay_s
  needed_s += config.sync.num_fragments * max(sim.uplink_s)
  network = world.exchange.network
  if network is not None and network.sizes is not None:
    size = sum(network.sizes.answer) + sum(network.sizes.step)
    rates = network.rate(f"learner-{learner}"), network.rate("syncer")
    needed_s += size / min(rates)
  interval_s = config.sync.interval_steps * min(steps_s)
  return world.rules.paced and needed_s <= interval_s

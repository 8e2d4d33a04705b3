"""Spoils the updates of one fragment, while those of all others stay sound."""

import random

from ddiloco.protocol import _blockages
from ddiloco.protocol.invariants import InvariantError
from ddiloco.sim._swarm import goals
from ddiloco.sim._swarm.stand_ins import FragmentFault, Spoilt, SwarmCompute
from ddiloco.sim.process import Process
from ddiloco.sim.world import World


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
      if reason.startswith(_blockages.REASONS):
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

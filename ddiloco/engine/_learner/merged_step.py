"""Takes an inner step from the merged model, for `loss_probe`.

A program takes that step twice with one batch. The first result is only
measured, so its training does not change at all.

A user's loop cannot repeat a step. Its unmerged work is taken out of the
parameters before the step, and added again after it. So no work is lost, and
the step counts like any other.

What is set aside waits in the host's memory, because a step may need all of the
devices' memory.
"""

from collections.abc import Sequence
from typing import Any, Generic, TypeVar

import jax
from msgspec.structs import replace

from ddiloco.engine._learner import updates
from ddiloco.engine._learner.fragment import Fragment
from ddiloco.engine._learner.trainer import ProgramTrainer, Trainer, duplicate
from ddiloco.engine._learner.updates import Pieces
from ddiloco.engine.ports import StepResult
from ddiloco.protocol.learner_types import Step

MERGED_LOSS = "loss_of_merged_model"  # a metric of a step that was taken twice
_HOST_MEMORY = "pinned_host"
_MOVED_BYTES_MIN = 1 << 16
_Tree = TypeVar("_Tree")


class MergedStep:
  """Dispatches the steps that are `from_merged`."""

  def __init__(self, trainer: Trainer, fragments: Sequence[Fragment]) -> None:
    self._trainer, self._fragments = trainer, fragments
    self._work: list[_HostCopy[Pieces]] = []  # of a loop, for each fragment

  def begin(self, command: Step) -> StepResult:
    """Dispatches the step."""
    if isinstance(self._trainer, ProgramTrainer):
      return self._step_twice(self._trainer, command)
    self._work = self._replace_params(keeps_work=True)
    return self._trainer.step(command)

  def end(self) -> None:
    """Adds the work that a loop's step has set aside, if there is any."""
    trainer, aside, self._work = self._trainer, self._work, []
    if not aside:
      return
    with trainer.edit(range(len(aside))) as leaves:
      for p, held in enumerate(aside):
        where = trainer.get_shardings(p)
        work = trainer.move(held.restore(), where)
        own = updates.adder(where)(trainer.pieces.take(p, leaves), work)
        trainer.pieces.put(p, leaves, own)

  def _step_twice(self, trainer: ProgramTrainer, command: Step) -> StepResult:
    own = _HostCopy(trainer.state)
    self._replace_params(keeps_work=False)
    # The state's copy may return to the devices only after this step.
    loss = jax.block_until_ready(trainer.rehearse(command).get("loss"))
    trainer.state = None
    trainer.state = own.restore()
    result = trainer.step(command)
    if loss is None:
      return result
    return replace(result, metrics=result.metrics | {MERGED_LOSS: loss})

  def _replace_params(self, *, keeps_work: bool) -> list["_HostCopy[Pieces]"]:
    """Makes the anchors the parameters; returns how far they were apart."""
    trainer, work = self._trainer, []
    with trainer.edit(range(len(self._fragments))) as leaves:
      for p, fragment in enumerate(self._fragments):
        where = trainer.get_shardings(p)
        merged = trainer.round_like(p, fragment.anchors, leaves)
        if keeps_work:
          own = trainer.pieces.take(p, leaves)
          work.append(_HostCopy(updates.subtracter(where)(own, merged)))
        trainer.pieces.put(p, leaves, duplicate(merged))
    return work


class _HostCopy(Generic[_Tree]):
  """A copy of a tree, whose large arrays are in the hosts' memory."""

  def __init__(self, tree: _Tree) -> None:
    leaves, self._structure = jax.tree.flatten(tree)
    self._moved = {
      i: (_copy_to_host(leaf), leaf.sharding)
      for i, leaf in enumerate(leaves)
      if _is_worth_moving(leaf)
    }
    kept = [None if i in self._moved else x for i, x in enumerate(leaves)]
    self._kept = duplicate(kept)

  def restore(self) -> _Tree:
    """Returns the tree, with its arrays where they were."""
    leaves = list(self._kept)
    for i, (array, sharding) in self._moved.items():
      leaves[i] = jax.device_put(array, sharding)
    tree: _Tree = jax.tree.unflatten(self._structure, leaves)
    return tree


def _is_worth_moving(leaf: object) -> bool:
  if not isinstance(leaf, jax.Array) or leaf.nbytes < _MOVED_BYTES_MIN:
    return False
  # JAX ships no type for a device.
  device: Any = next(iter(leaf.sharding.addressable_devices))
  return any(x.kind == _HOST_MEMORY for x in device.addressable_memories())


def _copy_to_host(array: jax.Array) -> jax.Array:
  where = array.sharding.with_memory_kind(_HOST_MEMORY)
  copy: jax.Array = jax.device_put(array, where, may_alias=False)
  return copy

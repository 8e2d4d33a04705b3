"""Takes an inner step from the merged model, for `loss_probe`.

A program takes that step twice with the same samples. The first result is only
measured, so its training does not change at all. Meanwhile the devices hold a
copy of its state, as for a checkpoint; see `state_copies`.

A user's loop cannot repeat a step. Its unmerged work is taken out of the
parameters before the step, and added again after it. So no work is lost, and
the step counts like any other.
"""

from collections.abc import Sequence

import jax
from msgspec.structs import replace

from ddiloco.engine._learner import updates
from ddiloco.engine._learner.fragment import Fragment
from ddiloco.engine._learner.trainer import (
  ProgramTrainer,
  Trainer,
  repeats_steps,
)
from ddiloco.engine._learner.updates import Pieces
from ddiloco.engine.ports import StepResult
from ddiloco.protocol.learner_types import Step

MERGED_LOSS = "loss_of_merged_model"  # a metric of a step that was taken twice


class MergedStep:
  """Dispatches the steps that are `from_merged`."""

  def __init__(self, trainer: Trainer, fragments: Sequence[Fragment]) -> None:
    self._trainer, self._fragments = trainer, fragments
    self._work: list[Pieces] = []  # of a loop, for each fragment

  def warm_up(self, p: int) -> None:
    """Runs the programs that such a step needs for fragment p, to no effect."""
    where = self._trainer.get_shardings(p)
    merged = jax.block_until_ready(self._copy_anchors(p))
    if not repeats_steps(self._trainer):
      work = updates.subtracter(where)(merged, merged)
      jax.block_until_ready(updates.adder(where)(merged, work))

  def begin(self, command: Step) -> StepResult:
    """Dispatches the step."""
    if repeats_steps(self._trainer):
      return self._step_twice(self._trainer, command)
    self._set_work_aside()
    return self._trainer.step(command)

  def end(self) -> None:
    """Adds the work that a loop's step has set aside, if there is any."""
    trainer, aside, self._work = self._trainer, self._work, []
    if not aside:
      return
    with trainer.edit(range(len(aside))) as leaves:
      for p, held in enumerate(aside):
        where = trainer.get_shardings(p)
        work = trainer.move(held, where)
        own = updates.adder(where)(trainer.pieces.take(p, leaves), work)
        trainer.pieces.put(p, leaves, own)

  def _step_twice(self, trainer: ProgramTrainer, command: Step) -> StepResult:
    # An array is freed only once the programs that read it have run. Without
    # the two waits, and one edit for each fragment, there would be more copies.
    own = jax.block_until_ready(trainer.copy_state(last=False))
    for p in range(len(self._fragments)):
      with trainer.edit((p,)) as leaves:
        trainer.pieces.put(p, leaves, self._copy_anchors(p))
    loss = jax.block_until_ready(trainer.rehearse(command).get("loss"))
    trainer.state = own
    del own, leaves
    result = trainer.step(command)
    if loss is None:
      return result
    return replace(result, metrics=result.metrics | {MERGED_LOSS: loss})

  def _set_work_aside(self) -> None:
    """Makes the anchors a loop's parameters, and keeps the difference."""
    trainer = self._trainer
    with trainer.edit(range(len(self._fragments))) as leaves:
      for p in range(len(self._fragments)):
        merged = trainer.round_like(p, self._copy_anchors(p), leaves)
        subtract = updates.subtracter(trainer.get_shardings(p))
        self._work.append(subtract(trainer.pieces.take(p, leaves), merged))
        trainer.pieces.put(p, leaves, merged)

  def _copy_anchors(self, p: int) -> Pieces:
    """Returns fragment p of the merged model, for a step to donate."""
    copy = updates.copier(self._trainer.get_shardings(p))
    pieces: Pieces = copy(self._fragments[p].anchors)
    return pieces

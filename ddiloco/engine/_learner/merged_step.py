"""Takes an inner step from the merged model, for `loss_probe`.

A program takes that step twice with the same samples. The first result is only
measured, so its training does not change at all. Meanwhile the devices hold a
copy of its state, as for a checkpoint; see `state_copies`.

A user's loop cannot repeat a step, and takes no probe; see `loss_rise`.
"""

from collections.abc import Sequence

import jax
from msgspec.structs import replace

from ddiloco.engine._learner import updates
from ddiloco.engine._learner.fragment import Fragment
from ddiloco.engine._learner.trainer import ProgramTrainer
from ddiloco.engine._learner.updates import Pieces
from ddiloco.engine.ports import StepResult
from ddiloco.protocol.learner_types import Step

MERGED_LOSS = "loss_of_merged_model"  # a metric of a step that was taken twice


class MergedStep:
  """Dispatches the steps that are `from_merged`."""

  def __init__(
    self, trainer: ProgramTrainer, fragments: Sequence[Fragment]
  ) -> None:
    self._trainer, self._fragments = trainer, fragments

  def warm_up(self, p: int) -> None:
    """Runs the programs that such a step needs for fragment p, to no effect."""
    jax.block_until_ready(self._copy_anchors(p))

  def begin(self, command: Step) -> StepResult:
    """Dispatches the step."""
    trainer = self._trainer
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
    return replace(result, metrics={**result.metrics, MERGED_LOSS: loss})

  def _copy_anchors(self, p: int) -> Pieces:
    """Returns fragment p of the merged model, for a step to donate."""
    copy = updates.copier(self._trainer.get_shardings(p))
    pieces: Pieces = copy(self._fragments[p].anchors)
    return pieces

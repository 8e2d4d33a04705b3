"""Takes inner steps from the merged model, and counts skipped steps.

The loss probe of `engine.learner.guard` needs steps from the merged model. A
program takes such a step twice with the same samples. The first result is only
measured, so its training does not change at all. Meanwhile the devices hold a
copy of its state, as for a checkpoint; see `engine.learner.context`. A user's
loop cannot repeat a step, and takes no probe.

A program reports a skipped step by giving one of two metrics the value 1.

Updates wait for a probe for two intervals at most. They count as late, and the
next ones contain their work, which needs `sync.keep_progress`. A high loss is
no sign of harm if the peers' losses have only ever risen, as a KL term does, or
if every update of a round reports harm.
"""

import logging
from collections.abc import Mapping, Sequence

import jax
from msgspec.structs import replace

from ddiloco.engine.learner import kernels
from ddiloco.engine.learner.fragment_state import Fragment
from ddiloco.engine.learner.kernels import Pieces
from ddiloco.engine.learner.trainer import ProgramTrainer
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
    copy = kernels.copier(self._trainer.get_shardings(p))
    pieces: Pieces = copy(self._fragments[p].anchors)
    return pieces


NONFINITE = "skipped_nonfinite"
SPIKE = "skipped_spike"
_CAUSES = {
  NONFINITE: "its loss or gradient is not finite",
  SPIKE: "its gradient norm is a spike",
}
# After this many non-finite steps in a row, the cause is not one bad batch.
_STREAK_MAX = 8
_logger = logging.getLogger("ddiloco")


class SkipCounter:
  """The skipped steps of one process of a learner."""

  def __init__(self, learner: int | None) -> None:
    self._learner = learner
    self._totals = dict.fromkeys(_CAUSES, 0)
    self._steps = 0
    self._streak = 0  # the newest steps that were all non-finite

  @property
  def is_stalled(self) -> bool:
    """Whether non-finite gradients keep the learner from training.

    Its updates would be finite, but would dilute the merge with zeros. They are
    treated as non-finite instead, so that it ends like a diverged learner.
    """
    return self._streak > 0 and self._streak >= min(self._steps, _STREAK_MAX)

  def count(self, metrics: Mapping[str, float]) -> dict[str, float]:
    """Takes a step's metrics, and returns the totals to add to them."""
    was_stalled = self.is_stalled
    self._steps += 1
    self._streak = self._streak + 1 if metrics.get(NONFINITE) else 0
    for name in _CAUSES:
      if metrics.get(name):
        self._totals[name] += 1
        self._log_skip(name, metrics)
    if self.is_stalled and not was_stalled:
      _logger.warning(
        "learner %s has had no finite gradient since its step %d. Until it has "
        "one, its updates count as not finite, and three of those end it. "
        "Check its data and the learning rate, and run ddiloco selftest there.",
        self._learner,
        self._steps - self._streak + 1,
      )
    return {
      f"{name}_total": float(total)
      for name, total in self._totals.items()
      if name in metrics
    }

  def _log_skip(self, name: str, metrics: Mapping[str, float]) -> None:
    """Logs the first ten skips of a kind, and then every hundredth."""
    total = self._totals[name]
    if total <= 10 or total % 100 == 0:
      _logger.warning(
        "learner %s skipped its step %d, because %s (loss %s, gradient norm "
        "%s). Steps skipped for this reason: %d.",
        self._learner,
        self._steps,
        _CAUSES[name],
        *(_format(metrics.get(key)) for key in ("loss", "grad_norm")),
        total,
      )


def _format(value: float | None) -> str:
  return "unknown" if value is None else f"{value:.4g}"

"""Measures the steps of transformers' `Trainer`, which tells no callback."""

import functools
import math
from collections.abc import Mapping
from typing import Any

import torch
import transformers

from ddiloco.live._loop.callbacks import find_caller
from ddiloco.live.log import logger

_GET_BATCHES = "get_batch_samples"


class StepMeter:
  """Adds up the tokens of forward passes, and the losses of `training_step`.

  The model's own loss need not be the one that the trainer minimizes.
  """

  def __init__(
    self, model: torch.nn.Module, args: transformers.TrainingArguments
  ) -> None:
    """Starts to measure; call it from an event of the trainer."""
    self._args = args
    self._tokens: list[torch.Tensor | int] = []
    self._losses: list[torch.Tensor] = []
    self._has_warned, self._is_open = False, True
    self._withheld: dict[str, object] | None = None  # the trainer's own
    note = torch.compiler.disable(self._note_pass)
    self._hook = model.register_forward_hook(note, with_kwargs=True)
    self._trainer = find_caller(transformers.Trainer)
    if self._trainer is not None:
      self._step = self._trainer.training_step
      self._wrapper = functools.wraps(self._step)(functools.partial(self._run))
      vars(self._trainer)["training_step"] = self._wrapper

  def withhold_batches(self) -> None:
    """Gives the trainer no batch until `close`, because it stops only later."""
    if self._trainer is not None and self._withheld is None:
      names = vars(self._trainer)
      self._withheld = {k: x for k, x in names.items() if k == _GET_BATCHES}
      names[_GET_BATCHES] = lambda *_, **__: ([], None)

  def close(self) -> None:
    """Stops measuring. A wrapper that was added after this one stays."""
    if self._withheld is not None:
      del vars(self._trainer)[_GET_BATCHES]
      vars(self._trainer).update(self._withheld)
    self._is_open = False
    self._hook.remove()
    if self._trainer and self._trainer.training_step is self._wrapper:
      del self._trainer.training_step
      if self._trainer.training_step != self._step:
        vars(self._trainer)["training_step"] = self._step

  def _run(self, *args: Any, **kwargs: Any) -> object:
    loss = self._step(*args, **kwargs)  # This is its share of the step's loss.
    if self._is_open and isinstance(loss, torch.Tensor):
      self._losses.append(loss.detach().float().mean() / self._args.world_size)
    return loss

  def _note_pass(
    self,
    model: torch.nn.Module,
    positional: tuple[object, ...],
    inputs: Mapping[str, object],
    outputs: object,
  ) -> None:
    if model.training and torch.is_grad_enabled():
      self._tokens.append(_count_tokens(positional, inputs))

  def take_step(self) -> tuple[int, dict[str, float]]:
    """Returns the tokens and any loss of all processes since the last call."""
    has_loss = bool(self._losses)
    if not (has_loss or self._has_warned):
      self._has_warned = True
      logger.warning(
        "this trainer's loss does not come from Trainer.training_step, so the "
        "report has none, and the guard cannot tell if this learner diverges. "
        "To report it, use ddiloco.join and pass the loss to island.step."
      )
    sums = [math.fsum(map(float, x)) for x in (self._tokens, self._losses)]
    self._tokens, self._losses = [], []
    if self._args.world_size > 1:
      totals = torch.tensor(sums, device=self._args.device)
      torch.distributed.all_reduce(totals)
      sums = totals.tolist()
    return max(round(sums[0]), 1), {"loss": sums[1]} if has_loss else {}


def _count_tokens(
  positional: tuple[Any, ...], inputs: Mapping[str, Any]
) -> "torch.Tensor | int":
  """Returns a batch's tokens without padding, or else its examples."""
  mask = inputs.get("attention_mask")
  if isinstance(mask, torch.Tensor) and mask.ndim == 2:
    return mask.count_nonzero()
  if inputs.get("input_ids") is not None:
    return int(inputs["input_ids"].numel())
  values = *positional, *inputs.values()
  return next((len(x) for x in values if getattr(x, "ndim", 0)), 1)

"""Makes a `Trainer` of transformers a learner, through one callback."""

import math
import pathlib
from collections.abc import Mapping
from typing import Any

import torch
import transformers
from transformers import TrainerControl, TrainerState, TrainingArguments

from ddiloco.config import ConfigError
from ddiloco.live.join import Island, join
from ddiloco.protocol.rules import COMPLETED

__all__ = ["Callback"]


class Callback(transformers.TrainerCallback):
  """Joins a run when training begins; pass it in the trainer's `callbacks`.

  It takes the arguments of `ddiloco.join`, without the parameters. When the run
  or the trainer reaches its end, it waits for the other learners and puts the
  merged parameters into the model, before the trainer's last checkpoint.

  Attributes:
    island: The learner, once training has begun.
  """

  island: Island

  def __init__(self, place: str | pathlib.Path, **options: Any) -> None:
    """Keeps the arguments for `ddiloco.join`."""
    self._place, self._options = place, options
    self._meter: _StepMeter | None = None
    self._rate: dict[str, float] = {}

  def on_train_begin(
    self,
    args: TrainingArguments,
    state: TrainerState,
    control: TrainerControl,
    **objects: Any,
  ) -> None:
    """Joins the run, whose parameters replace the model's."""
    if args.deepspeed or args.fsdp:
      name = "DeepSpeed" if args.deepspeed else "FSDP"
      raise ConfigError(
        f"the trainer uses {name}, which ddiloco does not support. Turn it off."
      )
    self._stop_measuring()  # An earlier call of train() may have failed.
    options = {"collective": args.world_size > 1} | self._options
    self.island = join(self._place, objects["model"], **options)
    self._meter = _StepMeter(objects["model"], args)

  def on_pre_optimizer_step(self, *_: object, **objects: Any) -> None:
    """Notes the learning rate before the scheduler changes it."""
    rate = float(objects["optimizer"].param_groups[0]["lr"])
    self._rate = {"learning_rate": rate}

  def on_step_end(
    self,
    args: TrainingArguments,
    state: TrainerState,
    control: TrainerControl,
    **objects: Any,
  ) -> None:
    """Hands in the step, and stops the trainer at the run's end."""
    assert self._meter is not None
    tokens, loss = self._meter.take_step()
    self.island.step(objects["model"], tokens, loss | self._rate)
    if self.island.over == COMPLETED or control.should_training_stop:
      self._finish()
      control.should_training_stop = True
      control.should_save |= args.save_strategy != "no"

  def on_train_end(self, *_: object, **objects: Any) -> None:
    """Takes the merged parameters, if something else has ended the training."""
    if self._meter is not None:
      self._finish()

  def _finish(self) -> None:
    self._stop_measuring()
    self.island.final_params()

  def _stop_measuring(self) -> None:
    if self._meter is not None:
      self._meter.hook.remove()
    self._meter = None


class _StepMeter:
  """Adds up a step's forward passes, because callbacks are not told of them."""

  def __init__(self, model: torch.nn.Module, args: TrainingArguments) -> None:
    self._args = args
    self._tokens: list[torch.Tensor | int] = []
    self._losses: list[torch.Tensor] = []
    note = torch.compiler.disable(self._note_pass)
    self.hook = model.register_forward_hook(note, with_kwargs=True)

  def _note_pass(
    self,
    model: torch.nn.Module,
    positional: tuple[object, ...],
    inputs: Mapping[str, Any],
    outputs: object,
  ) -> None:
    if not (model.training and torch.is_grad_enabled()):
      return
    args = self._args
    self._tokens.append(_count_tokens(positional, inputs))
    if isinstance(outputs, Mapping) and outputs.get("loss") is not None:
      # With num_items_in_batch, a pass returns its share of the step's loss.
      is_share = inputs.get("num_items_in_batch") is not None
      passes = 1 if is_share else args.gradient_accumulation_steps
      if not (is_share and args.average_tokens_across_devices):
        passes *= args.world_size
      self._losses.append(outputs["loss"].detach().float().mean() / passes)

  def take_step(self) -> tuple[int, dict[str, float]]:
    """Returns the tokens and any loss of all processes since the last call."""
    has_loss = bool(self._losses)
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

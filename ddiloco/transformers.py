"""Makes a `Trainer` of transformers a learner, through one callback.

The `Trainer` tells a callback neither the tokens nor the loss of each step, so
this module measures them itself.
"""

import functools
import pathlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeGuard

import numpy as np
import torch
import transformers
from transformers import TrainerControl, TrainerState, TrainingArguments

from ddiloco.config import ConfigError
from ddiloco.live.log import logger
from ddiloco.loop import callbacks, torch_devices
from ddiloco.loop.callbacks import find_caller
from ddiloco.loop.island import Island
from ddiloco.loop.pending import Fetched, Pending
from ddiloco.protocol.rules import COMPLETED

_GET_BATCHES = "get_batch_samples"
type Count = torch.Tensor | int  # A tensor is read only after the step.


class StepMeter:
  """Adds up the tokens and the losses of `training_step`.

  A trainer need not call the whole model, and need not minimize its loss. So
  the model's forward passes count only for a batch without tokens, such as the
  prompts of a trainer that generates its own text.

  Reading a count from a CUDA device would wait for the step. So each step then
  reports the count of the one before, and the first step its own.
  """

  def __init__(
    self, model: torch.nn.Module, args: transformers.TrainingArguments
  ) -> None:
    """Starts to measure; call it from an event of the trainer."""
    self._args = args
    self._tokens: list[Count] = []
    self._passes: list[Count] = []  # the tokens of each
    self._losses: list[torch.Tensor] = []
    self._count: Fetched | None = None  # the tokens of the previous step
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
    batch = args[1] if len(args) > 1 else kwargs.get("inputs")
    tokens, examples = _count_tokens(batch), _count_examples(batch)
    loss = self._step(*args, **kwargs)  # This is its share of the step's loss.
    passes, self._passes = self._passes, []
    if self._is_open:
      self._tokens += tokens or passes or [examples]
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
      batch = positional, inputs
      self._passes += _count_tokens(batch) or [_count_examples(batch)]

  def take_step(self) -> tuple[int, dict[str, torch.Tensor]]:
    """Returns the tokens and any loss of all processes since the last call."""
    has_loss = bool(self._losses)
    if not (has_loss or self._has_warned):
      self._has_warned = True
      logger.warning(
        "this trainer's loss does not come from Trainer.training_step, so the "
        "report has none, and the guard cannot tell if this learner diverges. "
        "To report it, use ddiloco.join and pass the loss to island.step."
      )
    tokens, loss = _add(self._tokens or self._passes), _add(self._losses)
    self._tokens, self._passes, self._losses = [], [], []
    if self._args.world_size > 1:
      totals = torch.stack(
        [_place(x, self._args.device) for x in (tokens, loss)]
      )
      torch.distributed.all_reduce(totals)
      tokens, loss = totals
    return max(self._read_count(tokens), 1), {"loss": loss} if has_loss else {}

  def _read_count(self, tokens: Count) -> int:
    if not isinstance(tokens, torch.Tensor):
      return tokens
    previous, self._count = self._count, torch_devices.fetch(tokens)
    is_late = isinstance(self._count, Pending) and previous is not None
    return round(np.asarray(previous if is_late else self._count).item())


def _add(values: Sequence[Count]) -> Count:
  """Returns the sum, on the first device of any that is not the host."""
  total: Count = 0
  for x in values:
    if _is_on_device(total) and _is_on_device(x):
      x = x.to(total.device)
    total = total + x
  return total


def _is_on_device(value: Count) -> TypeGuard[torch.Tensor]:
  return isinstance(value, torch.Tensor) and not value.is_cpu


def _place(value: Count, device: torch.device) -> torch.Tensor:
  """Returns a float32 scalar. Copying one from the host would wait."""
  if _is_on_device(value):
    return value.to(device, torch.float32)
  return torch.full((), float(value), dtype=torch.float32, device=device)


def _count_tokens(batch: object) -> list[Count]:
  """Returns the tokens of a batch's texts without padding, if it has any.

  A batch of pairs has names such as `chosen_input_ids` instead of plain ones.
  """
  named = list(_list_tensors(batch))
  for matches in str.__eq__, str.endswith:
    masks = [x for k, x in named if matches(k, "attention_mask")]
    if counts := [x.count_nonzero() for x in masks if x.ndim == 2]:
      return [*counts]
    if sizes := [x.numel() for k, x in named if matches(k, "input_ids")]:
      return [*sizes]
  return []


def _count_examples(batch: object) -> int:
  """Returns the length of a batch's first tensor, or of its list of rows."""
  rows = len(batch) if isinstance(batch, list) else 1
  return next((len(x) for _, x in _list_tensors(batch) if x.ndim), rows)


def _list_tensors(
  value: object, name: str = ""
) -> Iterator[tuple[str, torch.Tensor]]:
  """Yields the tensors in nested containers, each with its innermost key."""
  if isinstance(value, torch.Tensor):
    yield name, value
  elif isinstance(value, Mapping):
    for key, item in value.items():
      yield from _list_tensors(item, str(key))
  elif isinstance(value, list | tuple):
    for item in value:
      yield from _list_tensors(item, name)


__all__ = ["Callback"]


class Callback(transformers.TrainerCallback):
  """Joins a run when training begins; pass it in the trainer's `callbacks`.

  It takes the arguments of `ddiloco.join`, without the parameters. When the run
  or the trainer reaches its planned end, the trainer saves a checkpoint. Then
  the callback waits for the other learners, and puts the merged parameters into
  the model and that checkpoint. A trainer that stops early saves and leaves.
  """

  def __init__(self, place: str | pathlib.Path, **options: Any) -> None:
    """Keeps the arguments for `ddiloco.join`."""
    self._slot = callbacks.IslandSlot(place, options)
    self._meter: StepMeter | None = None
    self._rate: dict[str, object] = {}
    self._saved_step = 0
    self._owes_evaluation = self._is_last_merged = False

  @property
  def island(self) -> Island:
    """The learner, once training has begun."""
    return self._slot.get()

  def on_train_begin(
    self,
    args: TrainingArguments,
    state: TrainerState,
    control: TrainerControl,
    **objects: Any,
  ) -> None:
    """Starts to measure the steps."""
    if args.deepspeed or args.fsdp:
      name = "DeepSpeed" if args.deepspeed else "FSDP"
      raise ConfigError(
        f"the trainer uses {name}, which ddiloco does not support. Turn it off."
      )
    self._stop_measuring()  # An earlier call of train() may have failed.
    model = objects["model"]
    self._slot.prepare(lambda: model, collective=args.world_size > 1)
    self._meter = StepMeter(model, args)
    self._saved_step = state.global_step
    self._owes_evaluation = self._is_last_merged = False
    if args.eval_on_start:
      self.island.start()

  def on_epoch_begin(
    self,
    args: TrainingArguments,
    state: TrainerState,
    control: TrainerControl,
    **objects: Any,
  ) -> None:
    """Joins the run, whose parameters replace the model's."""
    if self.island.start().over == COMPLETED and self._meter is not None:
      self._meter.withhold_batches()
      control.should_training_stop = True

  def on_pre_optimizer_step(self, *_: object, **objects: Any) -> None:
    """Notes the learning rate before the scheduler changes it."""
    rate = objects["optimizer"].param_groups[0]["lr"]
    rate = rate.clone() if isinstance(rate, torch.Tensor) else float(rate)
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
    self.island.step(objects["model"], tokens, {**loss, **self._rate})
    if self.island.over == COMPLETED:
      control.should_training_stop = self._is_last_merged = True
    elif self._is_at_planned_end(state):  # The merged one will be evaluated.
      self._owes_evaluation = control.should_evaluate
      control.should_evaluate = False
    self._save_if_stopping(args, state, control)

  def on_save(
    self,
    args: TrainingArguments,
    state: TrainerState,
    control: TrainerControl,
    **objects: Any,
  ) -> None:
    """Leaves the run after the checkpoint of a trainer that stops."""
    self._saved_step = state.global_step
    if control.should_training_stop:
      self.island.close()

  def on_epoch_end(
    self,
    args: TrainingArguments,
    state: TrainerState,
    control: TrainerControl,
    **objects: Any,
  ) -> None:
    """At a planned end, waits for the merged model and has it saved."""
    if not self._is_at_planned_end(state):
      self._save_if_stopping(args, state, control)
      return
    self._finish(state, control)
    if not self._is_last_merged:
      self._is_last_merged = True
      control.should_evaluate |= self._owes_evaluation
      control.should_save |= args.save_strategy != "no"
      control.should_save |= self._saved_step == state.global_step

  def on_log(
    self,
    args: TrainingArguments,
    state: TrainerState,
    control: TrainerControl,
    **objects: Any,
  ) -> None:
    """Leaves at the summary, the last event before the best model is loaded."""
    if {"train_runtime", "total_flos"} <= set(objects.get("logs") or ()):
      self._finish(state, control)

  def on_train_end(
    self,
    args: TrainingArguments,
    state: TrainerState,
    control: TrainerControl,
    **objects: Any,
  ) -> None:
    """Says so if the trainer has loaded another model than the merged one."""
    self._finish(state, control)
    best = args.load_best_model_at_end and state.best_model_checkpoint
    if not (best and state.is_world_process_zero):
      return
    if not (self._is_last_merged and best.endswith(f"-{state.global_step}")):
      callbacks.warn_of_other_model(f"{best}, as load_best_model_at_end asks")

  def _is_at_planned_end(self, state: TrainerState) -> bool:
    return self.island.over == COMPLETED or state.global_step >= state.max_steps

  def _save_if_stopping(
    self, args: TrainingArguments, state: TrainerState, control: TrainerControl
  ) -> None:
    if not control.should_training_stop or args.save_strategy == "no":
      return
    # A kill could damage a just-in-time checkpoint while it is written again.
    saves_itself = getattr(args, "enable_jit_checkpoint", False)
    if self._is_at_planned_end(state) or not saves_itself:
      control.should_save |= self._saved_step != state.global_step

  def _finish(self, state: TrainerState, control: TrainerControl) -> None:
    if self._meter is None:
      return
    self._stop_measuring()
    if control.should_training_stop and not self._is_at_planned_end(state):
      self.island.close()
    else:
      self.island.final_params()

  def _stop_measuring(self) -> None:
    if self._meter is not None:
      self._meter.close()
    self._meter = None

"""A PyTorch loop and a `Trainer` of transformers, for `accelerator`."""

import contextlib
import functools
import itertools
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np
import torch
from torch import nn
from torch.nn import functional

import ddiloco
from ddiloco.lm import program
from experiments.perf import _jax_learners
from experiments.perf._meter import Job, Meter, Shape
from experiments.perf._torch_decoder import Decoder

_RATE = 1e-4


def _compute_loss(
  x: torch.Tensor, table: torch.Tensor, targets: torch.Tensor
) -> torch.Tensor:
  logits = functional.linear(x, table).flatten(0, 1)
  return functional.cross_entropy(logits.float(), targets.flatten())


class _Model(nn.Module):
  """The built-in decoder and its loss, compiled layer by layer on a GPU."""

  def __init__(self, shape: Shape, sleeps: bool) -> None:
    super().__init__()
    config = _jax_learners.make_config(shape)
    params = jax.tree.map(np.asarray, program.build(config, None).init().params)
    self.decoder = Decoder(params, config.model, shape.length)
    self.is_on_gpu = torch.cuda.is_available() and not sleeps
    self._sleeps, self._compute_loss = sleeps, _compute_loss
    if self.is_on_gpu:
      self.cuda()
      for layer in self.decoder.layers:
        layer.compile()
      self._compute_loss = torch.compile(_compute_loss)

  def forward(self, input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
    if self._sleeps:  # This gives every tensor a gradient at little cost.
      sums = torch.stack([x.sum() for x in self.parameters()])
      return {"loss": 1 + 1e-5 * sums.mean()}
    with torch.autocast("cuda", torch.bfloat16, enabled=self.is_on_gpu):
      x, table = self.decoder.decode(input_ids[:, :-1]), self.decoder.embedding
      return {"loss": self._compute_loss(x, table, input_ids[:, 1:])}

  def wait(self) -> None:
    if self.is_on_gpu:
      torch.cuda.synchronize()


_get_model = functools.cache(_Model)


@contextlib.contextmanager
def _open_model(job: Job) -> Iterator[_Model]:
  """Yields the model, and then frees the device for the other processes."""
  if job.step_s:
    torch.set_num_threads(1)
  try:
    yield _get_model(job.shape, bool(job.step_s))
  finally:
    torch.cuda.empty_cache()


def train_loop(job: Job, meter: Meter) -> None:
  """Trains with fused AdamW and clipping, in a loop that reads no loss."""
  with _open_model(job) as model, contextlib.ExitStack() as stack:
    optimizer = torch.optim.AdamW(model.parameters(), _RATE, fused=True)
    batches = torch.tensor(_jax_learners.draw_tokens(job.shape)).long()
    island = None
    if job.learners:
      options = _jax_learners.JOIN_OPTIONS
      island = stack.enter_context(ddiloco.join(job.run, model, **options))
    for batch in itertools.cycle(batches.to(model.decoder.embedding.device)):
      optimizer.zero_grad()
      loss = model(batch)["loss"]
      loss.backward()
      nn.utils.clip_grad_norm_(model.parameters(), 1.0)
      optimizer.step()
      meter.fill_step()
      if island is None:
        meter.count_step(model.wait)
        continue
      island.step(model, job.shape.rows * job.shape.length, loss.detach())
      meter.count_step(model.wait, island.interval_steps, island.round)


def train_with_trainer(job: Job, meter: Meter) -> None:
  """Trains with the defaults of a `Trainer`, and with the callback."""
  import transformers

  from ddiloco.transformers import Callback

  joining = Callback(job.run, **_jax_learners.JOIN_OPTIONS)

  class Fill(transformers.TrainerCallback):
    def on_step_end(self, *_: object, **__: object) -> None:
      meter.fill_step()

  class Count(transformers.TrainerCallback):
    def on_step_end(self, *_: object, **__: object) -> None:
      _jax_learners.count_callback_step(job, meter, model.wait, joining)

  rows = torch.tensor(_jax_learners.draw_tokens(job.shape)).long().flatten(0, 1)
  data: Any = [{"input_ids": row} for row in rows] * _jax_learners.REPEATS
  with _open_model(job) as model:
    arguments = transformers.TrainingArguments(
      job.folder,
      per_device_train_batch_size=job.shape.rows,
      num_train_epochs=_jax_learners.EPOCHS,
      learning_rate=_RATE,
      save_strategy="no",
      report_to="none",
      disable_tqdm=True,
      use_cpu=not model.is_on_gpu,
    )
    callbacks = [Fill(), *([joining] if job.learners else []), Count()]
    transformers.Trainer(
      model, arguments, train_dataset=data, callbacks=callbacks
    ).train()

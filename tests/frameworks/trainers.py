"""A tiny `Trainer`. As a script, it takes WORKDIR and MAX_STEPS."""

import datetime
import os
import pathlib
import signal
import sys

import torch
import transformers

import ddiloco
from tests.frameworks.common import SETTINGS, pause

TIMEOUT_S = 15


def on(event, act):
  """Returns a callback that calls `act(state, control)`."""

  def call(args, state, control, **_):
    act(state, control)

  callback = transformers.TrainerCallback()
  setattr(callback, f"on_{event}", call)
  return callback


def make_model(seed=0):
  torch.manual_seed(seed)
  sizes = {"vocab_size": 16, "hidden_size": 16, "intermediate_size": 16}
  return transformers.LlamaForCausalLM(
    transformers.LlamaConfig(
      num_hidden_layers=1, num_attention_heads=2, **sizes
    )
  )


def flatten(model):
  return torch.cat([x.detach().ravel() for x in model.parameters()])


def make_callback(workdir, learner=0, **options):
  return ddiloco.transformers.Callback(
    workdir, learner=learner, **SETTINGS | options
  )


def make_trainer(workdir, callbacks, **options):
  """Its examples are random, so that it soon overfits."""
  model = make_model()
  rows = [{"input_ids": x, "labels": x} for x in torch.randint(16, (64, 8))]
  defaults = {"max_steps": 12, "learning_rate": 1e-2, "logging_steps": 1}
  defaults |= {"use_cpu": True, "disable_tqdm": True}
  return transformers.Trainer(
    model,
    transformers.TrainingArguments(f"{workdir}/trainer", **defaults | options),
    train_dataset=rows[:32],
    eval_dataset=rows[32:],
    callbacks=[*callbacks, on("step_begin", pause)],
  )


def main(workdir, steps):
  signals, rank = [], int(os.environ.get("RANK", 0))
  signal.signal(signal.SIGTERM, lambda *_: signals.append(True))

  def end_step(state, control):
    (workdir / "training").touch()
    if signals:
      control.should_save = control.should_training_stop = True
    if "RANK" in os.environ and state.global_step == steps:
      timeout = datetime.timedelta(seconds=TIMEOUT_S)
      torch.distributed.distributed_c10d._set_pg_timeout(timeout)

  if "RANK" in os.environ:
    place = f"file://{workdir}.group"
    torch.distributed.init_process_group("gloo", place, rank=rank, world_size=2)
  ours = make_callback(workdir, learner=0, syncer=False)
  trainer = make_trainer(
    workdir, [on("step_end", end_step), ours], max_steps=steps
  )
  trainer.train()
  result = flatten(trainer.model), trainer.state.log_history
  torch.save(result, workdir / f"result-{rank}.pt")


if __name__ == "__main__":
  main(pathlib.Path(sys.argv[1]), int(sys.argv[2]))

"""Fine-tunes SmolLM2-135M with LoRA on two learners, in transformers' Trainer.

  pip install 'ddiloco[torch]'
  python -m experiments.own_loop.lora_trainer --learner=0 &
  python -m experiments.own_loop.lora_trainer --learner=1; wait

Each learner trains on its half of the State of the Union addresses, and only
the adapters are exchanged. Both print the same held-out loss, and save the same
adapter. A learner that is killed can be started again with the same command.
Without a GPU, set OMP_NUM_THREADS to half of the cores. Otherwise the two
learners' threads compete, which can make them several times slower.
"""

import pathlib

import peft
import transformers
from absl import app, flags

import ddiloco
from ddiloco.config import Config
from ddiloco.lm import documents

_LEARNER = flags.DEFINE_integer("learner", 0, "0 or 1.", 0, 1)
_WORKDIR = flags.DEFINE_string("workdir", "runs/lora", "The run's directory.")
_MODEL = flags.DEFINE_string(
  "model", "HuggingFaceTB/SmolLM2-135M-Instruct", "A model's name or folder."
)
_TOKENS = flags.DEFINE_integer("tokens", 50_000, "Of both learners together.")
_LENGTH, _CHARACTERS, _HELD_OUT = 128, 20_000, 16


def _read_examples() -> list[dict[str, list[int]]]:
  """Returns sequences from the start of each of the newest speeches."""
  tokenizer = transformers.AutoTokenizer.from_pretrained(_MODEL.value)
  examples = []
  for file in documents.files(Config().data)[-40:]:
    ids = tokenizer(file.read_text("utf-8")[:_CHARACTERS])["input_ids"]
    for start in range(0, len(ids) - _LENGTH, _LENGTH):
      part = ids[start : start + _LENGTH]
      examples.append({"input_ids": part, "labels": part})
  return examples


def _make_trainer(
  folder: pathlib.Path, part: slice, batch_size: int = 2
) -> transformers.Trainer:
  """Returns an ordinary trainer for a part of the training data."""
  transformers.set_seed(0)
  base = transformers.AutoModelForCausalLM.from_pretrained(
    _MODEL.value, dtype="float32"
  )
  lora = peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
  examples = _read_examples()
  return transformers.Trainer(
    peft.get_peft_model(base, lora),
    transformers.TrainingArguments(
      str(folder),
      max_steps=1_000_000,  # The run's stop ends the training.
      per_device_train_batch_size=batch_size,
      learning_rate=5e-4,
      lr_scheduler_type="constant",
      disable_tqdm=True,
    ),
    train_dataset=examples[:-_HELD_OUT][part],
    eval_dataset=examples[-_HELD_OUT:],
  )


def main(_: list[str]) -> None:
  """Trains one learner until the run has reached its tokens."""
  learner, workdir = _LEARNER.value, pathlib.Path(_WORKDIR.value)
  half = slice(learner, None, 2)
  trainer = _make_trainer(workdir / f"adapter-{learner}", half)
  callback = ddiloco.transformers.Callback(
    workdir, learner=learner, stop={"tokens": _TOKENS.value}
  )
  trainer.add_callback(callback)
  before = trainer.evaluate()["eval_loss"]
  trainer.train()
  trainer.save_model()
  print(f"held-out loss: {before:.4f} -> {trainer.evaluate()['eval_loss']:.4f}")


if __name__ == "__main__":
  app.run(main)

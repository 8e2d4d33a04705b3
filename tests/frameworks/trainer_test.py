"""The checkpoints, stops and losses of transformers' `Trainer` are its own."""

import importlib
import os
import signal
import time

import numpy as np
import pytest

import ddiloco
from tests.frameworks import common
from tests.frameworks.common import SETTINGS, list_warnings
from tests.frameworks.training_test import read_restarts
from tests.live import processes

torch = pytest.importorskip("torch")
transformers = importlib.import_module("transformers")
trainers = importlib.import_module("tests.frameworks.trainers")
flatten, make_model, on = trainers.flatten, trainers.make_model, trainers.on
make_callback, make_trainer = trainers.make_callback, trainers.make_trainer
pytestmark = [pytest.mark.live, pytest.mark.soak, pytest.mark.torch]
pytestmark.append(pytest.mark.filterwarnings("ignore"))


def load_run(workdir):
  return flatten(ddiloco.load_params(workdir, like=make_model()))


def load_checkpoint(folder):
  return flatten(transformers.LlamaForCausalLM.from_pretrained(folder))


def train_until(peer, condition):
  def step():
    time.sleep(0.1)
    peer.params.lm_head.weight.data += 1e-3
    peer.step(peer.params, 64)
    return condition()

  processes.wait_for("the trainer", step)


def start(commands, workdir, steps, **variables):
  env = processes.environment(OMP_NUM_THREADS="1", **variables)
  return commands.start(
    trainers.__name__, workdir, steps, workdir=workdir, env=env
  )


def check_losses(workdir, history):
  logged = [x["loss"] for x in history if "loss" in x]
  reported = read_restarts(workdir)[0][-1].losses
  assert len(logged) > 2
  np.testing.assert_allclose(reported, logged, rtol=1e-3, atol=1e-5)


def test_after_sigterm_it_saves_and_leaves_while_a_peer_trains(tmp_path):
  workdir = tmp_path / "run"
  with (
    processes.commands_in(tmp_path) as commands,
    ddiloco.join(workdir, make_model(), learner=1, **SETTINGS) as peer,
  ):
    script = start(commands, workdir, 10**6)
    train_until(peer, (workdir / "training").exists)
    script.process.send_signal(signal.SIGTERM)
    train_until(peer, lambda: script.process.poll() is not None)
    assert script.finish() == 0 and not peer.over, script.explain()
  step = torch.load(workdir / "result-0.pt")[1][-1]["step"]
  assert (workdir / f"trainer/checkpoint-{step}/optimizer.pt").exists()
  assert common.WAITS not in script.stderr


@pytest.mark.parametrize("is_just_in_time", [False, True])
def test_any_early_stop_saves_once_before_it_leaves(
  tmp_path, monkeypatch, is_just_in_time
):
  def stop(state, control):
    if state.global_step == 3 and is_just_in_time:
      os.kill(os.getpid(), signal.SIGTERM)
    elif state.global_step == 3:
      control.should_training_stop = True

  monkeypatch.delattr(ddiloco.Island, "final_params")
  ours, saves = make_callback(tmp_path), []
  options = {"max_steps": 10**6, "save_steps": 10**6}
  trainer = make_trainer(
    tmp_path,
    [ours, on("step_end", stop)],
    enable_jit_checkpoint=is_just_in_time,
    **options,
  )
  save = trainer.save_model
  trainer.save_model = lambda *x, **y: (
    save(*x, **y),
    saves.append(ours.island.over),
  )
  trainer.train()
  assert saves == [""] and ours.island.over


def test_ddp_saves_then_waits_for_a_named_peer_beyond_its_timeout(tmp_path):
  workdir = tmp_path / "run"
  checkpoint = workdir / "trainer/checkpoint-10"
  group = {"GLOO_SOCKET_IFNAME": "lo", "MASTER_ADDR": "127.0.0.1"}
  group |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
  with processes.commands_in(tmp_path) as commands:
    with ddiloco.join(workdir, make_model(), learner=1, **SETTINGS) as peer:
      first, _ = ranks = [
        start(commands, workdir, 10, RANK=x, LOCAL_RANK=x, **group)
        for x in "01"
      ]
      train_until(
        peer, lambda: common.WAITS in first.stderr or first.process.poll()
      )
      assert f"{common.WAITS}: 1\n" in first.stderr, first.explain()
      assert (checkpoint / "optimizer.pt").exists()
      unmerged = load_checkpoint(checkpoint)
      end_s = time.monotonic() + trainers.TIMEOUT_S + 3
      train_until(peer, lambda: time.monotonic() > end_s)
      assert [x.process.poll() for x in ranks] == [None, None]
    for rank in ranks:
      assert rank.finish() == 0, rank.explain()
      assert not [x for x in common.WARNINGS if x in rank.stderr]
  merged = load_run(workdir)
  assert merged.equal(load_checkpoint(checkpoint)) and not merged.equal(
    unmerged
  )
  for rank in range(2):
    weights, history = torch.load(workdir / f"result-{rank}.pt")
    assert weights.equal(merged)
    check_losses(workdir, history)


@pytest.mark.parametrize(
  "evaluates, saves, patience",
  [("steps", "steps", 3), ("epoch", "best", 3), ("epoch", "epoch", 99)],
)
def test_the_best_model_is_returned_and_never_sent(
  tmp_path, caplog, monkeypatch, evaluates, saves, patience
):
  trained, sent = [], common.watch_leaving(monkeypatch, flatten)
  note = on("optimizer_step", lambda *_: trained.append(flatten(trainer.model)))
  stopping = transformers.EarlyStoppingCallback(patience)
  trainer = make_trainer(
    tmp_path,
    [make_callback(tmp_path), stopping, note],
    max_steps=40,
    eval_strategy=evaluates,
    save_strategy=saves,
    eval_steps=5,
    save_steps=5,
    metric_for_best_model="loss",
    load_best_model_at_end=True,
  )
  trainer.train()
  assert (len(trained) < 40) == (patience == 3)
  best = load_checkpoint(trainer.state.best_model_checkpoint)
  assert flatten(trainer.model).equal(best)
  assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric
  assert best.dist(trained[-1]) > 1
  common.check_only_training_is_sent(sent, load_run(tmp_path), trained)
  assert list_warnings(caplog) == [common.NOT_MERGED]


def test_a_best_model_that_is_the_merged_one_needs_no_warning(tmp_path, caplog):
  options = {
    "eval_strategy": "steps",
    "eval_steps": 100,
    "load_best_model_at_end": True,
  }
  trainer = make_trainer(tmp_path, [make_callback(tmp_path)], **options)
  trainer.train()
  assert trainer.state.best_model_checkpoint.endswith("-12")
  assert flatten(trainer.model).equal(load_run(tmp_path))
  assert list_warnings(caplog) == []


def test_neither_a_later_callback_nor_a_resume_sets_the_run_back(
  tmp_path, caplog
):
  make_trainer(tmp_path, [make_callback(tmp_path)], save_steps=2).train()
  before, old = load_run(tmp_path), make_model(1).state_dict()
  restore = on("train_begin", lambda *_: trainer.model.load_state_dict(old))
  hold = on("pre_optimizer_step", lambda *_: trainer.model.zero_grad())
  trainer = make_trainer(tmp_path, [make_callback(tmp_path), restore, hold])
  for step in 2, 12:  # The second has no step left.
    trainer.train(f"{tmp_path}/trainer/checkpoint-{step}")
    torch.testing.assert_close(load_run(tmp_path), before)
    torch.testing.assert_close(flatten(trainer.model), before)
  assert list_warnings(caplog) == []


def test_no_step_is_trained_on_a_run_that_has_ended(tmp_path, caplog):
  for is_first in True, False:
    ours = make_callback(tmp_path, stop={"tokens": 640})
    trainer = make_trainer(tmp_path, [ours], max_steps=10**6)
    steps = trainer.train().global_step
    assert bool(steps) == is_first and ours.island.over == "completed"
    saved = load_checkpoint(tmp_path / f"trainer/checkpoint-{steps}")
    assert saved.equal(load_run(tmp_path)) and saved.equal(
      flatten(trainer.model)
    )
  assert "get_batch_samples" not in vars(trainer)
  assert list_warnings(caplog) == []


def test_a_retry_with_a_smaller_batch_has_one_island(tmp_path, caplog):
  ours, islands = make_callback(tmp_path, learner=None), []

  def fail_once(state, control):
    if state.global_step == 3:
      assert all(x.over for x in islands)
      islands.append(ours.island)
      if len(islands) == 1:
        raise RuntimeError("CUDA out of memory.")

  trainer = make_trainer(
    tmp_path, [ours, on("step_begin", fail_once)], auto_find_batch_size=True
  )
  trainer.train()
  first, second = islands
  assert first is not second and first.learner == second.learner
  assert common.WAITS not in caplog.text and list_warnings(caplog) == []
  assert "training_step" not in vars(trainer)


def make_trl_trainer(name, workdir):
  trl, datasets, tokenizers = map(
    importlib.import_module, ("trl", "datasets", "tokenizers")
  )
  words = {x: i for i, x in enumerate("abcdefghijklmnop")}
  core = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "a"))
  core.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
  tokenizer = transformers.PreTrainedTokenizerFast(
    tokenizer_object=core, pad_token="a", eos_token="c"
  )
  make_model().save_pretrained(workdir / "model")
  options = {"max_steps": 4, "logging_steps": 1, "use_cpu": True, "bf16": False}
  row, more = {"prompt": "d e", "chosen": " f g", "rejected": " h i"}, {}
  if name == "SFT":
    row = {"text": "d e f g"}
  if name == "GRPO":
    options["max_completion_length"] = 8
    more["reward_funcs"] = lambda completions, **_: list(map(len, completions))
  return getattr(trl, f"{name}Trainer")(
    str(workdir / "model"),
    args=getattr(trl, f"{name}Config")(str(workdir / "trainer"), **options),
    train_dataset=datasets.Dataset.from_list([row] * 32),
    processing_class=tokenizer,
    **more,
  )


@pytest.mark.parametrize("name", ["compute_loss_func", "SFT", "DPO", "GRPO"])
def test_the_reported_loss_is_the_trainers(tmp_path, caplog, name):
  if name == "compute_loss_func":
    trainer = make_trainer(tmp_path, [], gradient_accumulation_steps=3)
    trainer.compute_loss_func = lambda x, *_, **__: x.logits.exp().mean()
  else:
    trainer = make_trl_trainer(name, tmp_path)
  trainer.add_callback(make_callback(tmp_path))
  trainer.train()
  check_losses(tmp_path, trainer.state.log_history)
  assert list_warnings(caplog) == []


def call_inner_model(model, inputs, **_):
  ids, mask = inputs.pop("input_ids"), inputs["attention_mask"]
  return model.lm_head(model.model(ids, mask).last_hidden_state).square().mean()


def call_by_position(model, inputs, **_):
  return model(inputs["input_ids"]).logits.square().mean()


def call_twice(model, inputs, **_):
  return (model(**inputs).logits * model(**inputs).logits).mean()


def compare_pair(model, inputs, **_):
  chosen, rejected = (model.model(x)[0] for x in inputs.values())
  return (chosen - rejected).square().mean()


def generate_text(model, inputs, **_):
  return model(input_ids=inputs["prompt"].repeat(1, 3)).logits.square().mean()


def embed_features(model, inputs, **_):
  return model.model.embed_tokens(inputs["features"]).square().mean()


@pytest.mark.parametrize(
  "compute_loss, columns, tokens_per_row",
  [
    (call_inner_model, ("input_ids", "attention_mask"), 5),
    (call_by_position, ("input_ids",), 8),
    (call_twice, ("input_ids", "attention_mask"), 5),
    (compare_pair, ("chosen_input_ids", "rejected_input_ids"), 16),
    (generate_text, ("prompt",), 24),
    (embed_features, ("features",), 1),
  ],
)
def test_tokens_are_counted_however_the_model_is_called(
  tmp_path, compute_loss, columns, tokens_per_row
):
  ours = make_callback(tmp_path)
  options = {"gradient_accumulation_steps": 2, "remove_unused_columns": False}
  trainer = make_trainer(tmp_path, [ours], **options)
  row = dict.fromkeys(columns, torch.arange(8))
  if "attention_mask" in row:
    row["attention_mask"] = (torch.arange(8) < 5).long()
  trainer.train_dataset, trainer.compute_loss = [row] * 32, compute_loss
  trainer.train()
  counted = read_restarts(tmp_path)[0][-1].tokens
  assert list(counted) == [2 * 8 * tokens_per_row] * 12


def list_first_rows(workdir, data, learner):
  """Returns the rows of a trainer's first steps, with `data_seed=learner`."""
  seen = []

  def collate(rows):
    seen.extend(int(x["row"]) for x in rows)
    ids = torch.zeros(len(rows), 2, dtype=torch.long)
    return {"input_ids": ids, "labels": ids}

  options = {"data_seed": learner, "remove_unused_columns": False}
  trainer = make_trainer(workdir, [], max_steps=4, **options)
  trainer.train_dataset, trainer.data_collator = data, collate
  trainer.train()
  return seen[:32]


@pytest.mark.parametrize("shards", [1, 8])
def test_the_manuals_advice_gives_learners_different_data(tmp_path, shards):
  datasets = importlib.import_module("datasets")
  split = importlib.import_module("datasets.distributed").split_dataset_by_node
  table = datasets.Dataset.from_dict({"row": range(4000)})
  stream = table.to_iterable_dataset(shards).shuffle(seed=42)

  def count_shared(select):
    one, other = (list_first_rows(tmp_path, select(m), m) for m in range(2))
    assert len(set(one)) == len(set(other)) == 32
    return len(set(one) & set(other))

  assert count_shared(lambda m: table) <= 2
  assert count_shared(lambda m: stream) == 32, "The manual warns of this."
  assert count_shared(lambda m: split(stream, m, 2)) == 0


def test_an_unknown_loss_is_left_out_with_one_warning(tmp_path, caplog):
  bypass = on("train_begin", lambda *_: delattr(trainer, "training_step"))
  trainer = make_trainer(tmp_path, [make_callback(tmp_path), bypass])
  trainer.train()
  assert set(read_restarts(tmp_path)[0][0].losses) == {0}, "0 stands for none"
  assert list_warnings(caplog) == [common.NO_LOSS]


def test_the_manuals_callback_ends_training(tmp_path):
  trainer = make_trainer(tmp_path, [], max_steps=100_000)
  names = {"ddiloco": ddiloco, "place": tmp_path, "learner": 0}
  common.run_example("ddiloco.transformers", 1000, trainer=trainer, **names)
  trainer.train()
  assert 0 < trainer.state.global_step < 100_000
  assert flatten(trainer.model).equal(load_run(tmp_path))

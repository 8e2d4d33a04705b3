"""Runs of the real decoder whose islands evaluate it, and are killed."""

import json
import os
import shutil
import signal
import string
import time

import numpy as np
import pytest
import safetensors.numpy
import tokenizers

from ddiloco.config import algorithms
from ddiloco.engine import loading
from ddiloco.engine.records import read_record
from ddiloco.live.run.exchanges import open_exchange
from ddiloco.live.run.workdir import exchange_url
from ddiloco.lm import families
from ddiloco.lm.program import build
from ddiloco.protocol import evaluation
from ddiloco.report.workdir import read_config, read_evaluations
from tests.launch.commands import done, replayed
from tests.live import processes
from tests.live.processes import noted, wait_for

pytestmark = [pytest.mark.live, pytest.mark.soak]

DEADLINE_S = 3 * processes.DEADLINE_S
# A multiple of 32. Otherwise the decoder trains rows of padding, which count in
# its loss but are left out of an export for transformers.
VOCAB = 96


def config_flags(values):
  return [f"--config.{key}={value}" for key, value in values.items()]


def losses(workdir):
  return {x["round"]: x["loss"] for x in read_evaluations(workdir, [])}


def summary(workdir):
  return json.loads((workdir / "summary.json").read_text())


def write_released(folder):
  shutil.copytree(processes.ROOT / "tests/lm/released/llama", folder)
  tensors = safetensors.numpy.load_file(folder / "model.safetensors")
  for name in ("model.embed_tokens.weight", "lm_head.weight"):
    tensors[name] = np.resize(tensors[name], (VOCAB, tensors[name].shape[1]))
  safetensors.numpy.save_file(tensors, folder / "model.safetensors")
  shape = json.loads((folder / "config.json").read_text())
  (folder / "config.json").write_text(json.dumps(shape | {"vocab_size": VOCAB}))
  letters = string.ascii_letters + string.digits + " .:\n"
  model = tokenizers.models.BPE({x: i for i, x in enumerate(letters)}, [])
  tokenizer = tokenizers.Tokenizer(model)
  tokenizer.add_special_tokens(["<s>"])
  tokenizer.save(str(folder / "tokenizer.json"))
  return folder


def fine_tuning_flags(workdir, released):
  shape = {f"model.{k}": x for k, x in families.model_keys(released).items()}
  flags = processes.run_flags(
    workdir,
    init_path=released,
    data_tokenizer="file",
    data_vocab_size=VOCAB,
    learners_devices=(4, 2),
    learners_processes=(1, 2),
    learners_mesh=(1, -1, 1),
    learners_batch_size=(4,),
    learners_slowdown=(10.0, 1.0),
    sync_fragmentation="balanced_sub_tensor",
    sync_num_fragments=3,
    sync_interval_steps=12,
    sync_quorum_min=1,
    syncer_large="on",
    stop_rounds=10**6,
    eval_where="islands",
    eval_every_rounds=1,
    eval_sequences=3,
    eval_prompt="Doc",
    live_restart_limit=0,
  )
  return flags + config_flags(shape)


def kill_while_it_evaluates(workdir, learner):
  exchange = open_exchange(exchange_url(workdir, ""), None)
  (pid,) = noted(workdir, "start", f"learner {learner}")

  def holds_claim():
    claim = read_record(evaluation.Claim, exchange.get(evaluation.CLAIM))
    return claim and claim.holder == (learner, 1)

  def is_frozen_with_claim():
    if not holds_claim():
      return False
    os.kill(pid, signal.SIGSTOP)
    if not (holds := holds_claim()):
      os.kill(pid, signal.SIGCONT)
    return holds

  wait_for("claim", is_frozen_with_claim, DEADLINE_S)
  os.kill(pid, signal.SIGKILL)
  exchange.close()


def evaluate_on_one_cpu(config, folder, cache):
  config = config.with_keys("init", path=str(folder), sha256="")
  config = config.with_keys("eval", prompt="")
  program = build(config, None, cache_dir=str(cache))
  return program.evaluate(program.params(program.init()))["loss"]


@pytest.mark.long
def test_from_released_weights_to_an_export_on_unlike_islands(tmp_path):
  workdir, released = tmp_path / "run", write_released(tmp_path / "llama")
  where, flags = f"--workdir={workdir}", fine_tuning_flags(workdir, released)
  with processes.commands_in(tmp_path) as commands:
    run = commands.start("local", *flags, workdir=workdir)

    def wait(what, condition):
      ended = run.process.poll
      wait_for(
        what, lambda: time.sleep(0.3) or ended() or condition(), DEADLINE_S
      )
      assert run.process.poll() is None, run.explain()

    wait("second island", lambda: noted(workdir, "ready", "learner 1"))
    kill_while_it_evaluates(workdir, 0)
    killed = processes.newest_round(workdir)
    wait("take-over", lambda: "from learner 0" in processes.logs(workdir))
    taken = processes.newest_round(workdir)
    wait("commits", lambda: processes.newest_round(workdir) > taken + 12)
    done("steer", where, "--finish")
    assert run.finish(DEADLINE_S) == 0, run.explain()
  assert noted(workdir, "exit", "learner 0", "code") == [-signal.SIGKILL]
  assert noted(workdir, "exit", "learner 1", "code") == [0]
  first, *_, taken_over, last = read_evaluations(workdir, [])
  assert taken_over["island"]["learner"] == 1 and taken_over["round"] >= killed
  assert (first["round"], last["round"]) == (0, processes.newest_round(workdir))
  assert last["island"]["learner"] == 1 and last["text"].startswith("Doc")
  assert summary(workdir)["eval"]["loss"] == last["loss"] < first["loss"]
  assert f"{last['loss']:.4f}" in run.stdout

  config, export = read_config(workdir), tmp_path / "export"
  layout = loading.lay_out(config, build(config, None).abstract_params())
  cuts = [q for p in range(3) for q in layout.pieces(p) if q.axis is not None]
  assert any((q.stop - q.start) % 2 for q in cuts)
  done("export", where, f"--output={export}", "--format=transformers")
  for line, folder in ((first, released), (last, export)):
    expected = evaluate_on_one_cpu(config, folder, tmp_path / "cache")
    assert line["loss"] == pytest.approx(expected, rel=1e-6)

  (workdir / "eval.jsonl").unlink()
  done("evaluate", where, "--mesh=1,2,2")
  assert losses(workdir) == {last["round"]: pytest.approx(last["loss"], 1e-6)}
  sample = "sample", where, "--mesh=1,2,1", "--prompt=Doc"
  (evaluated,) = read_evaluations(workdir, [])
  assert evaluated["text"] in done(*sample, "--tokens=100").out
  # An island sees only as many tokens as in training, and the commands see 64.
  fitting = config.data.sequence_length - len("Doc")
  shown = done(*sample, f"--tokens={fitting}").out
  assert last["text"].startswith(shown[: shown.rindex("\n\nround ")])


@pytest.mark.long
def test_losses_are_exact_although_the_only_island_dies_at_the_end(tmp_path):
  workdir, simulated = tmp_path / "run", tmp_path / "simulated"
  same = config_flags(algorithms.preset("streaming_diloco"))
  options = {"learners_count": 1, "stop_rounds": 90, "eval_every_rounds": 1}
  options |= {"inner_clock": "round", "inner_warmup": 0}
  options |= {"inner_schedule": "constant", "sync_frozen": "final_norm"}
  # Only the built-in program would derive its betas.
  options |= {"inner_b1": 0.9, "inner_b2": 0.95}
  options |= {"eval_batch_size": 2}  # as on the island, for the same rounding
  flags = processes.run_flags(
    workdir,
    **options,
    eval_where="islands",
    program="tests.live.run.dies_at_the_end:build",
  )

  def train():
    with processes.commands_in(tmp_path) as commands:
      run = commands.start("local", *flags, *same, workdir=workdir)
      assert run.finish(DEADLINE_S) == 0, run.explain()

  train()
  assert noted(workdir, "exit", "learner 0", "code") == [-signal.SIGKILL, 0]
  measured = losses(workdir)
  assert measured.keys() > {0, 90}
  assert measured[90] == float((workdir / "lost").read_text())
  # The same run without any evaluation on its island, evaluated in each round.
  done("simulate", *processes.run_flags(simulated, **options), *same)
  assert measured.items() <= losses(simulated).items()

  # A report needs no evaluator, and the launcher makes up for a missing loss.
  (workdir / "eval.jsonl").unlink()
  done("report", f"--workdir={workdir}")
  assert summary(workdir)["eval"]["loss"] == measured[90]
  (workdir / "exchange" / evaluation.result_key(90)).unlink()
  train()
  assert losses(workdir) == measured
  replayed(workdir)

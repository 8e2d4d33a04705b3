"""The runs of a study differ in what it varies, and other differences show."""

import json
import os
import signal
import subprocess
import sys

import jax.numpy as jnp
import pytest

from ddiloco.config import ConfigError
from ddiloco.config import derived as derived_lib
from experiments import study
from experiments._runner import (
  differences,
  run_flags,
  settings,
  tables,
  verdicts,
)
from experiments.study import Claim
from tests.experiments.study_command_test import ROOT, commands, source, write
from tests.extensions.examples import EAGER
from tests.live import processes

OWN_RULE = {"merge.rule": f"{__name__}:copy_of_rda"}
PAPER = {"algorithm": "paper"}


def copy_of_rda(updates, weights):
  """The paper's rule, as a user would write it."""
  flat = updates.reshape(len(updates), -1)
  norms = jnp.linalg.norm(flat, axis=1)
  direction = (weights / jnp.maximum(norms, 1e-30)) @ flat
  direction /= jnp.maximum(jnp.linalg.norm(direction), 1e-30)
  return ((weights @ norms) * direction).reshape(updates.shape[1:])


def plan(arms, tokens=(1_200_000,), **fields):
  """A study of these arms, and the config of each of its runs by name."""
  fields = {"claims": [], "config": "quickstart", "defaults": {}} | fields
  of = study.Study("", {"arm": arms}, **fields)
  runs = study.runs(of, tokens, 1)
  return of, {x.name[:-2]: run_flags.resolve(x.arguments) for x in runs}


def announced(arms, **fields):
  of, configs = plan(arms, **fields)
  points = [({"arm": name}, config) for name, config in configs.items()]
  return differences.announce(of, differences.record(of, points))


def test_the_papers_method_keeps_its_outer_step_with_another_rule():
  arms = {"rda": {}, "own": OWN_RULE}
  _, configs = plan(arms, keys=PAPER)
  assert configs["own"].outer == configs["rda"].outer
  assert announced(arms, keys=PAPER) == []


def test_arms_share_the_betas_unless_they_set_or_derive_them():
  arms = {
    "default": {},
    "longer": {"more_tokens": 3},
    "own_betas": {"more_tokens": 3, "derived": "inner"},
    "set": {"inner.b1": 0.5},
    "usual": {"recipe": "none"},
  }
  betas = [x.inner.b1 for x in plan(arms)[1].values()]
  assert betas == [0.678, 0.678, 0.839, 0.5, 0.9]
  with pytest.raises(ConfigError, match="derived = 'momentum', but"):
    plan({"a": {"derived": "momentum"}})


def test_the_settings_of_one_arm_stand_beside_it():
  own = {
    "base": {},
    "prox": {"options.prox": 0.02},
    "both": {"options.prox": 0.02, "options.ahead": 0.5},
    "top-k": {"codec.up": "topk", "codec.topk_fraction": 0.25},
  }
  of, configs = plan(own, keys=OWN_RULE | {"options.everywhere": 1})
  points = [({"arm": name}, config, {}) for name, config in configs.items()]
  results = {"settings": settings.record(points), "runs": []}
  shared, _, table = tables.write_settings(of, results).partition("| run |")
  assert "options.everywhere=1" in shared
  for name, keys in own.items():
    assert not any(f"{key}={x}" in shared for key, x in keys.items())
    assert not keys or f"| {name} | " in table
  assert "| prox | `options.prox=0.02` |" in table
  assert "| both | `options.ahead=0.5`, `options.prox=0.02` |" in table


@pytest.mark.parametrize("order", [1, -1])
def test_a_tie_between_arms_goes_to_the_default(order):
  arms = [("base", {}), ("eager", {"sync.correction": EAGER})]
  _, configs = plan(dict(arms[::order]))
  points = [({"arm": name}, config, {}) for name, config in configs.items()]
  recorded = settings.record(points)
  assert recorded["common"]["sync.correction"] == ""
  differing = {x["labels"]["arm"]: x["keys"] for x in recorded["points"]}
  assert differing == dict(arms)


def test_a_tie_without_the_default_goes_to_the_first_arm():
  _, configs = plan({"a": {"inner.b1": 0.6}, "b": {"inner.b1": 0.5}})
  points = [({"arm": name}, config, {}) for name, config in configs.items()]
  assert settings.record(points)["common"]["inner.b1"] == 0.6


def test_each_budget_has_its_own_shared_settings():
  _, configs = plan({"default": {}, "own": OWN_RULE}, (1_200_000, 4_800_000))
  assert [x.inner.b1 for x in configs.values()] == [0.678, 0.839] * 2


def test_arms_share_the_global_batch():
  arms = {
    "four": {"learners.count": 4},
    "twelve": {"learners.count": 12},
    "alone": {"variant": "data_parallel"},
    "set": {"learners.batch_size": (2,)},
    "derived": {"derived": ("batch",)},
  }
  batches = [derived_lib.count_batch(x) for x in plan(arms)[1].values()]
  assert batches == [32, 32, 32, 6, 24]
  _, configs = plan(arms, baseline={"arm": "alone"})
  assert configs["four"].learners.batch_size == (6,)
  with pytest.raises(ConfigError, match="30 learners cannot share .* of 24"):
    plan({"three": {}, "many": {"learners.count": 30}})


def test_only_the_differences_that_the_grid_does_not_name_are_announced():
  arms = {
    "default": {},
    "paper": PAPER,
    "four": {"learners.count": 4},
    "alone": {"variant": "data_parallel"},
    "larger": {"model.preset": "dense_small", "more_tokens": 1},
  }
  (larger,) = announced(arms)  # It gets the rate that suits its width.
  assert larger.endswith("in: inner.learning_rate 0.003 vs. 0.006")
  arms = {
    "default": {},
    "streaming": {"variant": "streaming_diloco"},
    "own": OWN_RULE,
    "small": {"learners.batch_size": (2,)},
  }
  streaming, own, small = announced(arms)
  assert streaming.startswith('"streaming" also differs from "default" in: ')
  assert "outer.name sgd vs. adaptive" in own and "merge.rule" not in own
  assert small.endswith("in: global batch 6 vs. 24")


def results_of(**losses):
  """Results with each arm's loss by seed; None stands for a diverged run."""
  runs = [
    {"labels": {"arm": arm}, "seed": seed, "loss": loss}
    | ({"diverged": True} if loss is None else {"tokens": 1000})
    for arm, values in losses.items()
    for seed, loss in enumerate(values)
  ]
  return {"command": "ddiloco", "runs": runs}


def test_differences_stand_beside_the_verdict_and_in_the_table():
  arms = {"default": {}, "own": OWN_RULE}
  of, configs = plan(arms, baseline={"arm": "default"})
  points = [({"arm": name}, config) for name, config in configs.items()]
  results = results_of(default=[1.0], own=[1.1])
  results["settings"] = {"points": differences.record(of, points)}
  results["runs"][1]["tokens"] = 1100
  claim = study.loss_over("arm", "own", "default", below=0)
  for text in (
    verdicts.describe_verdict(results, claim)[1],
    tables.numbers(of, results),
  ):
    assert "outer.momentum 0 vs. 0.9" in text
    assert "tokens 1,100 vs. 1,000" in text and "merge.rule" not in text


@pytest.mark.parametrize(
  "ours, theirs, bound, state",
  [
    ([0.5, 0.5, None], [1, 1, 1], {"below": 0}, verdicts.FAILS),
    ([None, None, None], [1, 1, 1], {"above": 1}, verdicts.HOLDS),
    ([0.5, 0.5, None], [1, 1, 1], {"above": 1}, verdicts.NOISE),
    ([None, None, None], [None, None, None], {"above": 1}, verdicts.NOISE),
    ([0.5, 0.5, 0.5], [1, 1, None], {"below": 0}, verdicts.NOISE),
  ],
)
def test_a_diverged_seed_is_not_dropped_from_a_claim(
  ours, theirs, bound, state
):
  claim = Claim("", {"arm": "a"}, over={"arm": "b"}, **bound)
  measured, verdict = verdicts.judge(results_of(a=ours, b=theirs), claim)
  assert "diverged" in measured and verdict == state


def test_a_sweep_goes_below_the_rates_that_diverge():
  axis, losses = "outer.learning_rate", {}
  runs = study.runs(study.Study("", {axis: range(1, 8)}, []), [100_000], 2)
  truth = {"1": 2.0, "2": 1.0}
  while needed := study.sweep(runs, axis, losses):
    losses |= {run.told: truth.get(run.labels[axis]) for run in needed}
  assert study.best(runs, axis, losses)[-1].name == "2.1"


SMALL = {
  "config": '"quickstart"',
  "seeds": 1,
  "tokens": (60_000,),
  "defaults": {
    "model.preset": "dense_tiny",
    "model.layers": 1,
    "learners.count": 2,
    "learners.batch_size": (8,),
    "data.sequence_length": 16,
    "sync.interval_steps": 6,
    "sync.num_fragments": 3,
    "inner.warmup": 5_000,
    "eval.sequences": 256,
    "eval.every_rounds": 0,
    "eval.prompt": "",
  },
}


@pytest.mark.soak
def test_a_copy_of_the_papers_rule_ties_with_it(tmp_path):
  fields = {
    "grid": {"arm": {"rda": PAPER, "copy": PAPER | OWN_RULE}},
    "claims": '[loss_over("arm", "copy", "rda", above=-0.5, below=0.5)]',
  }
  write(tmp_path / "twins.py", source(**SMALL, **fields))
  ((code, text),) = commands(tmp_path, "twins.py --output=out --jobs=1")
  assert code == 0 and "also differs" not in text, text
  (copy,) = (x for x in text.splitlines() if x.startswith("| loss of"))
  assert copy.endswith("| holds |"), copy


@pytest.mark.soak
def test_a_diverged_run_is_recorded_and_a_point_runs_alone(tmp_path):
  arms = {
    "wild": {"inner.learning_rate": 1000.0, "inner.weight_decay": 0.1},
    "sane": {},
  }
  fields = {
    "grid": {"arm": arms},
    "claims": '[loss_over("arm", "wild", "sane", below=0)]',
    "baseline": {"arm": "sane"},
    "tokens": (200_000,),
  }
  write(tmp_path / "rates.py", source(**SMALL | fields))
  command = "rates.py --output=out --jobs=1"
  alone, whole, again = commands(
    tmp_path,
    f"{command} --only=arm=wild",
    command,
    f"{command} --only=arm=wild",
  )
  assert alone[0] == 0 and "1 of 1: wild.0 diverged" in alone[1], alone[1]
  assert "| sane |" not in alone[1]
  assert whole[0] == 0 and "1 of 2 runs to do" in whole[1], whole[1]
  assert "| diverged with 1 of 1 seeds | fails" in whole[1]
  assert "runs to do" not in again[1] and "| sane | 1 |" in again[1]
  wild, sane = json.loads((tmp_path / "out/rates.json").read_text())["runs"]
  assert wild["diverged"] and wild["loss"] is None and sane["loss"] < 3
  summary = json.loads((tmp_path / "out/runs/wild.0/summary.json").read_text())
  assert summary["reason"].startswith("the run has diverged")
  assert summary["tokens_processed"] < 100_000


def is_in_use(group):
  """Whether a process group has a process that has not ended."""
  listed = subprocess.run(
    ["ps", "-e", "-o", "pgid=,stat="],
    capture_output=True,
    text=True,
    check=True,
  )
  rows = map(str.split, listed.stdout.splitlines())
  return any(int(x) == group and state[0] != "Z" for x, state in rows)


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
@pytest.mark.parametrize(
  "name, is_training",
  [("SIGTERM", False), ("SIGKILL", True), ("SIGINT", True)],
)
def test_the_jobs_end_with_the_main_process(tmp_path, name, is_training):
  write(
    tmp_path / "slow.py",
    "import signal\n"
    "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    + source(**SMALL | {"tokens": (10**9,)}),
  )
  command = [sys.executable, "-m", "ddiloco", "study", "slow.py"]

  def has_job():
    if is_training:
      return any(tmp_path.glob("out/runs/*/log.txt"))
    children = ["pgrep", "-P", str(process.pid), "-f", "spawn_main"]
    return not subprocess.call(children, stdout=subprocess.DEVNULL)

  with subprocess.Popen(
    [*command, "--output=out", "--jobs=1"],
    cwd=tmp_path,
    env=processes.environment(PYTHONPATH=str(ROOT)),
    stderr=subprocess.DEVNULL,
    start_new_session=True,
  ) as process:
    try:
      processes.wait_for("a job", has_job)
      process.send_signal(signal.Signals[name])
      processes.wait_for("the jobs' end", lambda: not is_in_use(process.pid))
    finally:
      if is_in_use(process.pid):
        os.killpg(process.pid, signal.SIGKILL)
  assert process.returncode == (
    4 if name == "SIGINT" else -signal.Signals[name]
  )

"""A program that ignores `learners.batch_size` is compared by its own."""

import json

import jax.numpy as jnp
import numpy as np
import pytest

from ddiloco.config import ConfigError, from_dict, resolver
from ddiloco.live.run import exchanges, stored_run
from experiments._runner import sharing
from tests.launch.commands import done
from tests.launch.spelling_test import config_of

pytestmark = pytest.mark.slow

KEYS = {
  "program": f"{__name__}:build",
  "learners": {"count": 4},
  "sync": {"num_fragments": 1, "interval_steps": 4},
  "stop": {"tokens": 128 * 12},
}
BASELINE = "--config.algorithm=data_parallel"


class Fixed:
  samples_per_step = 32

  def init(self):
    return {"w": jnp.zeros((8, 8))}

  def params(self, state):
    return state

  def with_params(self, state, params):
    return params

  def batch(self, first_sample, count):
    return np.zeros(count)

  def tokens(self, batch):
    return len(batch)

  def step(self, state, batch, clock):
    return {"w": 0.9 * state["w"] + 0.1}, {"loss": 1.0}

  def evaluate(self, params):
    return {"loss": float(abs(1 - params["w"]).mean())}


def build(config, learner, *, cache_dir=None):
  return Fixed()


@pytest.fixture(name="file")
def file_fixture(tmp_path):
  (tmp_path / "a.json").write_text(json.dumps(KEYS))
  return tmp_path / "a.json"


def test_the_baseline_and_the_page_have_the_real_batch(tmp_path, file):
  def simulate(name, *more):
    where = f"--workdir={tmp_path / name}"
    messages = done("simulate", f"--config={file}", where, *more).err
    return messages, json.loads((tmp_path / name / "summary.json").read_text())

  def compare(name):
    runs = f"--workdir={tmp_path}/four,{tmp_path / name}"
    return done("report", runs, f"--page={tmp_path}/{name}.html").out

  simulate("four")
  messages, summary = simulate("fair", BASELINE)
  assert summary["tokens"] == 128 * summary["rounds"]
  assert "global batch" not in compare("fair") and "fair comp" not in messages
  messages, _ = simulate("small", BASELINE, "--config.learners.global_batch=0")
  assert "takes the program's 32 samples" in messages
  assert "global batch: 128 in four; 32 in small" in compare("small")

  # Release 0.5.0 stored such a run for the flag alone, and it must resume.
  exchange = exchanges.open_exchange(str(tmp_path / "small/exchange"))
  _, stored = stored_run.read_start(exchange)
  today = config_of("algorithm=data_parallel", config=file)
  kept = resolver.resolve(
    KEYS, {"algorithm": "data_parallel"}, resolver.StoredRun(stored, format=12)
  )
  assert today.learners.global_batch == 128 and kept.learners.global_batch == 0
  assert kept.learners.batch_size == stored.learners.batch_size


@pytest.mark.soak
def test_a_program_that_a_flag_names_is_asked():
  program = f"program={KEYS['program']}"
  flagged = config_of("algorithm=data_parallel", program)
  assert flagged.learners.global_batch == 3 * Fixed.samples_per_step
  variant = config_of(program, config="quickstart:data_parallel")
  assert variant.learners == flagged.learners


@pytest.mark.soak
def test_a_study_shares_the_real_batch():
  def resolve(keys):
    return from_dict(KEYS | {"learners": {"count": keys["learners.count"]}})

  runs = sharing.share([{"learners.count": x} for x in (4, 1)], resolve)
  assert [x.get("learners.global_batch") for x in runs] == [None, 128]


def test_a_program_that_cannot_be_asked_is_named(file):
  file.write_text(json.dumps(KEYS | {"program": "absent:build"}))
  with pytest.raises(ConfigError, match="absent.*learners.global_batch"):
    config_of("algorithm=data_parallel", config=file)

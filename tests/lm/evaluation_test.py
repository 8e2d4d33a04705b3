"""Held-out loss: equal to a direct computation, per byte, fixed windows."""

import math

import jax
import numpy as np
import pytest

from ddiloco.config import ConfigError
from ddiloco.lm.corpus import load_corpus
from ddiloco.lm.program import build
from ddiloco.lm.scoring import spread
from tests.lm.tiny import run, tiny_config, write_text


@pytest.mark.slow
@pytest.mark.parametrize("tokenizer", ["byte", "bpe"])
def test_loss_equals_a_direct_computation(path, tokenizer):
  options = {"bpe": {"vocab_size": 320}}.get(tokenizer, {})
  config = tiny_config(path, data={"tokenizer": tokenizer, **options})
  program = build(config, 0)
  state = program.init()
  corpus, length = load_corpus(config), config.data.sequence_length
  available = (len(corpus.heldout) - 1) // length
  windows = np.array(spread(available, config.eval.sequences))
  assert len(windows) == 20
  index = (windows * length)[:, None] + np.arange(length + 1)[None, :]
  tokens = corpus.heldout[:][index].astype(np.int32)
  logits = np.asarray(program.logits(state.params, tokens[:, :-1]), np.float64)
  log_z = np.log(np.exp(logits).sum(-1))
  chosen = np.take_along_axis(logits, tokens[:, 1:, None], -1)[..., 0]
  num_bytes = sum(len(corpus.tokenizer.decode(row[1:])) for row in tokens)
  loss = (log_z - chosen).sum() / num_bytes
  result = program.evaluate(state.params)
  assert result["loss"] == pytest.approx(loss, rel=1e-5)
  assert result["bits_per_byte"] == pytest.approx(loss / math.log(2), rel=1e-5)
  per_token = (log_z - chosen).mean()
  assert result["loss_per_token"] == pytest.approx(per_token, rel=1e-5)


@pytest.mark.slow
def test_an_evaluator_agrees_with_the_learner(path):
  config = tiny_config(path)
  program, state, _ = run(config, learner=1, steps=1)
  host = jax.tree.map(np.array, program.params(state))
  evaluator = build(config, None)
  assert evaluator.evaluate(host) == program.evaluate(state.params)


def test_windows_are_evenly_spread():
  assert spread(10, 5) == [0, 2, 4, 6, 8]
  assert spread(7, 3) == [0, 2, 4]
  assert spread(3, 5) == [0, 1, 2]


def test_heldout_text_without_a_window_is_refused(tmp_path):
  write_text(tmp_path)
  (tmp_path / "zz.txt").write_text("short")
  config = tiny_config(str(tmp_path), data={"heldout_documents": 1})
  program = build(config, None)
  with pytest.raises(ConfigError, match="shorter than one sequence"):
    program.evaluate(program.init().params)

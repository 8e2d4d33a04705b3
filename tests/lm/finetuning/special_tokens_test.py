"""Runs, corpora and exports keep the special tokens that they began with."""

import json
import shutil

import numpy as np
import pytest

from ddiloco.engine._data import data_record
from ddiloco.lm import corpus, export, scoring, writing
from ddiloco.lm._hf import hub
from ddiloco.lm._hf.special_tokens import SpecialTokens, get_special
from ddiloco.lm._tokens.recipes import read_recipe
from ddiloco.lm.program import build
from ddiloco.lm.tokenizer import read_tokenizer
from tests.lm.finetuning import layouts
from tests.lm.finetuning.layouts import TOOLS, WITH_CALL
from tests.lm.tokens.reading_test import describe
from tests.lm.tokens.run_data_test import Run
from tests.lm.tokens.token_store_test import prepared

GEMMA4 = SpecialTokens(begin=(2,), end=1, stop=(1, 4, 5))
PAIRS = [{"q": f"{i}?", "a": "Yes."} for i in range(30)], ("q", "a")
CHATS = (
  [{"messages": x, "tools": TOOLS} for x in (WITH_CALL, WITH_CALL[::3])] * 9,
  ("messages",),
)


@pytest.fixture(name="model")
def model_fixture(tmp_path):
  return layouts.write_model(tmp_path / "model", "gemma4")


def test_a_run_keeps_them_without_the_checkpoints_files(tmp_path, model):
  run = Run(tmp_path)
  run.config = layouts.make_config(model, *PAIRS)
  begun = describe(run.start())
  shutil.rmtree(model)
  assert describe(run.open("another host")) == begun
  config, cache, _ = run.process("a sampler")
  assert get_special(build(config, None, **cache).tokenizer) == GEMMA4
  assert not data_record.summary_of(run.exchange())["warnings"]


# Release 0.4.0 gave these fingerprints and numbers of sequences.
@pytest.mark.parametrize(
  "rows, fingerprint, sequences",
  [(PAIRS, "data-3424ad152da4908a", 6), (CHATS, "data-525fbb6e7e31b4f6", 8)],
)
def test_a_run_of_release_0_4_keeps_its_tokens_and_is_told(
  tmp_path, model, caplog, rows, fingerprint, sequences
):
  run = Run(tmp_path)
  run.config = layouts.make_config(model, *rows, sequence_length=32)
  definition, template, *_ = read_recipe(run.config)
  record = data_record.Record(
    fingerprint,
    data_record.digest(definition),
    template,
    summary=json.dumps({"documents_chat": 9 * (rows is CHATS)}),
    reading=2,
  )
  exchange = run.exchange()
  data_record.Records(exchange, "1").begin(record, [definition])
  run.create(exchange, "1")
  data = run.open()  # It refuses tokens with another fingerprint.
  assert (len(data.train), data.train.arrays) == (sequences, ("targets",))
  assert get_special(data.tokenizer) == SpecialTokens.from_separator(0)
  (warning,) = data_record.summary_of(run.exchange())["warnings"]
  assert "one guessed token" in warning and "examples are cut" in warning
  assert caplog.text.count(warning) == 1


def test_a_corpus_of_release_0_4_keeps_its_order(tmp_path, model, caplog):
  config = layouts.make_config(model, *PAIRS, sequence_length=32)
  recipe = read_recipe(config).with_reading(2)
  writing.write_tokens(config, tmp_path / "tokens", recipe=recipe)
  file = tmp_path / "tokens/manifest.json"
  about = json.loads(file.read_text())["about"]
  del about["reading"], about["special"]
  file.write_text(json.dumps({"sha256": writing.digest(about), "about": about}))
  data = corpus.open_data(prepared(config, file.parent), None)
  assert (len(data.train), data.train.ranges) == (6, None)
  assert caplog.text.count("an earlier release") == 1


@pytest.mark.parametrize("has_files", [True, False])
def test_an_export_states_them(tmp_path, model, has_files):
  config = layouts.make_config(model, *PAIRS)
  program, output = build(config, None), tmp_path / "export"
  export.write(
    output,
    program.init().params,
    format="transformers",
    config=config if has_files else config.with_keys("init", path=""),
    tokenizer=program.tokenizer,
    chat_template=program.chat_template,
    facts={},
  )
  again = read_tokenizer(config.with_keys("init", path=str(output)))
  assert get_special(again) == GEMMA4
  for file in model.iterdir():
    if has_files and file.name in hub.TOKENIZER_SETTINGS:
      assert (output / file.name).read_bytes() == file.read_bytes()


def test_sampling_begins_with_the_bos_and_ends_at_any_stop(model):
  program = build(layouts.make_config(model, *PAIRS), None)
  params, seen = program.init().params, []
  scorer = program._scorers[1] = scoring.Scorer(program, params, 1)
  # The model draws <pad> and <bos>, which end nothing, and then <turn|>.
  drawn = iter([0, 2, *scorer.encode("b"), 4])

  def draw(params, tokens, sizes, *_):
    seen.append(tokens[0, : sizes[0]].tolist())
    return np.array([next(drawn)])

  scorer._draw = draw
  assert program.sample(params, ["a"]) == ["b"]
  assert seen[0] == [2, *scorer.encode("a")]

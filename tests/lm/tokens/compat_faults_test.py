"""Corpora and runs of release 0.5.0 keep their tokens, and are told so once."""

import json

import pyarrow
import pytest

from ddiloco.engine._data import data_record
from ddiloco.lm import corpus, writing
from ddiloco.lm._tokens.recipes import read_recipe
from tests.lm.finetuning import layouts
from tests.lm.hf import chats
from tests.lm.hf.cut_replies_test import REASONED, WITHOUT_REASONING
from tests.lm.reading.chats_test import as_arrow
from tests.lm.reading.corpora import config_of, jsonl, rows, write
from tests.lm.reading.datasets_test import PAIRS, describe, make_tool_chat
from tests.lm.tokens.run_data_test import Run


def with_masked_answers(folder):
  model = chats.write_model(folder / "model", WITHOUT_REASONING)
  table = [{"messages": chats.turns(f"{i}?", REASONED)} for i in range(8)]
  return layouts.make_config(model, table)


def with_padding(folder):
  model = layouts.write_model(folder / "model", "qwen")
  table = pyarrow.Table.from_pylist(list(map(make_tool_chat, range(8))))
  return layouts.make_config(model, table.to_pylist(), sequence_length=384)


def with_a_space(folder):
  model = layouts.write_model(folder / "model", "mistral")
  tokenizer = json.loads((model / "tokenizer.json").read_text())
  tokenizer["decoder"] = tokenizer["pre_tokenizer"]
  files = {
    "a.jsonl": jsonl(PAIRS * 9),
    "t/tokenizer.json": json.dumps(tokenizer),
  }
  return config_of(
    write(folder, files) / "a.jsonl",
    fields=("prompt", "reply"),
    tokenizer="file",
    tokenizer_path=str(folder / "t/tokenizer.json"),
    vocab_size=128,
  )


def with_a_cache(folder):
  files = {
    "state.json": json.dumps({"_data_files": [{"filename": "data.arrow"}]}),
    "data.arrow": as_arrow(rows()),
    "cache-01.arrow": as_arrow(rows("Again: ")),
  }
  return config_of(write(folder / "saved", files))


# Release 0.5.0 gave these fingerprints.
@pytest.mark.parametrize(
  "make, fingerprint, words",
  [
    (
      with_masked_answers,
      "data-f25fe30748687045",
      "an answer that follows <think>",
    ),
    (with_padding, "data-e7dd520282537b55", "null or quoted parameters"),
    (with_a_space, "data-d024e38d9252ae4f", "a space stands before each reply"),
    (with_a_cache, "data-3fae2bb5dc30de72", "cache files"),
  ],
)
def test_earlier_tokens_stay_and_their_fault_is_named(
  tmp_path, caplog, make, fingerprint, words
):
  config = make(tmp_path)
  corrected = describe(corpus.open_data(config, None))
  assert words not in caplog.text
  recipe = read_recipe(config).with_reading(3)
  writing.write_tokens(config, tmp_path / "tokens", recipe=recipe)
  prepared = config.with_keys("data", path=str(tmp_path / "tokens"))
  earlier = describe(corpus.open_data(prepared, None))
  assert earlier != corrected and caplog.text.count(words) == 1

  caplog.clear()
  run = Run(tmp_path)
  run.config, exchange = config, run.exchange()
  record = data_record.Record(
    fingerprint,
    data_record.digest(recipe.definition),
    recipe.template,
    reading=3,
    special=recipe.special,
  )
  data_record.Records(exchange, "1").begin(record, [recipe.definition])
  run.create(exchange, "1")
  # It refuses tokens with another fingerprint.
  assert describe(run.open()) == earlier and caplog.text.count(words) == 1

"""A run keeps the reading of its files that it began with."""

import json
import shutil

import numpy as np
import pytest
from msgspec.structs import replace

from ddiloco.engine._data import data_record
from ddiloco.lm import corpus, documents, writing
from ddiloco.lm._tokens.recipes import Recipe
from ddiloco.protocol import keys, messages, wire
from tests.formats import runs
from tests.lm.reading.chats_test import as_csv, chat
from tests.lm.reading.corpora import config_of, jsonl, write
from tests.lm.reading.quoting_test import PLAIN, SPEECH, unquoted
from tests.lm.tokens.run_data_test import Run

# Files that release 0.3.0 misread, and the fingerprints that it gave them.
MISREAD = {
  "masked.jsonl": (
    jsonl({"messages": chat(i, weight=0)} for i in range(9)),
    "data-0e38b40af660a496",
  ),
  "images.jsonl": (
    jsonl({"messages": chat(i), "images": ["a"] * (i % 2)} for i in range(9)),
    "data-0e38b40af660a496",
  ),
  "cells.csv": (
    as_csv([{"text": chat(i)} for i in range(9)]),
    "data-fc94133b433f2709",
  ),
  "speech.tsv": (unquoted(SPEECH + PLAIN), "data-ae90518803a164aa"),
}


def begin_in_format_10(folder, name):
  """A run on one of these files, with a first commit of release 0.3.0."""
  run = Run(folder)
  run.config = config_of(write(folder / "data", {name: MISREAD[name][0]}))
  stored = runs.unpack(10, folder).open().get(keys.commit(0)).value
  commit = messages.decode(messages.Commit, stored)
  config = wire.canonical_json(run.config.to_dict()).decode()
  commit = replace(commit, genesis=replace(commit.genesis, config=config))
  run.exchange().put(keys.commit(0), messages.encode(commit))
  return run, commit


@pytest.mark.slow
@pytest.mark.parametrize("name", MISREAD)
def test_a_run_of_release_0_3_resumes_on_the_same_tokens(tmp_path, name):
  run, first = begin_in_format_10(tmp_path, name)
  fingerprint = MISREAD[name][1]
  record = json.dumps({"fingerprint": fingerprint}).encode()
  key = f"{data_record.PREFIX}{first.run_id}.0"
  run.exchange().put(key, wire._framed(10, "corpus", record))
  # The cache holds the same files' tokens in today's reading.
  corrected = corpus.open_data(run.config, str(tmp_path / "a"))
  resumed = run.open()  # It refuses tokens with another fingerprint.
  assert [x.fingerprint for x in run.records()] == [fingerprint]
  assert len(list((tmp_path / "a").glob("tokens-*"))) == 2
  again = corpus.open_data(run.config, str(tmp_path / "a"))
  assert describe(again) == describe(corrected) != describe(resumed)


def describe(data):
  batch = data.train.batch(range(len(data.train)), len(data.train))
  return batch.tokens.tolist(), batch.counts.tolist()


def test_the_reading_outlasts_a_lost_record_and_a_restore(tmp_path):
  run, first = begin_in_format_10(tmp_path, "speech.tsv")
  target = run.exchange("restored")
  data_record.copy(run.exchange(), first, target, "2")
  assert [x.reading for x in data_record.Records(target, "2").read()] == [1]
  run.open()
  (record,) = run.records()
  assert (record.reading, record.fingerprint) == (1, MISREAD["speech.tsv"][1])


def test_a_new_run_records_the_corrected_reading(tmp_path):
  run = Run(tmp_path)
  name = "masked.jsonl"
  run.config = config_of(write(tmp_path / "data", {name: MISREAD[name][0]}))
  run.config = run.config.with_keys("data", sequence_length=256)
  begun = describe(run.start())
  shutil.rmtree(tmp_path / "a")
  assert describe(run.open()) == begun
  (record,) = run.records()
  assert record.reading == data_record.READING
  assert record.fingerprint != MISREAD[name][1]
  tokens, counts = np.array(begun[0])[:, 1:], np.array(begun[1])
  trained = bytes(tokens[counts > 0].tolist())
  assert trained.startswith(b"1<|im_end|>2<|im_end|>3<|im_end|>")


def test_the_parts_of_a_corpus_share_one_reading(tmp_path, monkeypatch):
  content = unquoted(SPEECH + PLAIN)
  config = config_of(
    write(tmp_path / "a", {"a.tsv": content, "b.tsv": content})
  )

  def count_documents(output, index):
    part = documents.Part(index, 2)
    done = writing.prepare(config, str(tmp_path / output), tmp_path, part)
    return done.summary.documents_train + done.summary.documents_heldout

  with monkeypatch.context() as patch:
    patch.setattr(writing, "read_recipe", lambda _: Recipe("", reading=1))
    assert count_documents("begun", 0) == 10
  assert count_documents("begun", 1) == 10
  assert [count_documents("new", i) for i in range(2)] == [12, 12]

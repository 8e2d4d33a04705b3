"""A run keeps its tokenizer, and refuses changed data unless it is accepted."""

import copy
import os
import re
import shutil

import numpy as np
import pytest
from msgspec.structs import replace

from ddiloco.config import ConfigError
from ddiloco.engine import startup
from ddiloco.engine.data import record as record_lib
from ddiloco.engine.ports import run_calls
from ddiloco.live.run import exchanges
from ddiloco.lm import corpus
from ddiloco.lm.data import Data
from ddiloco.lm.program import build
from ddiloco.lm.tokenizer import TrainedTokenizer, train_bpe
from ddiloco.lm.tokens import writing
from ddiloco.protocol import keys, messages, wire
from ddiloco.store.interface import DamagedRun
from tests.formats import runs
from tests.launch.commands import contents, flip
from tests.lm.tiny import tiny_config, write_text
from tests.lm.tokens.token_store_test import as_release_0_2

BPE = {"tokenizer": "bpe", "vocab_size": 300}
OTHER_TEXT = "Zebras and yaks graze quietly. " * 300


class Run:
  """A sealed exchange, and the processes that open data in it."""

  def __init__(self, folder, **data):
    self.folder, self.text = folder, folder / "text"
    self.config = tiny_config(write_text(self.text), data=BPE | data)
    self.key = exchanges.read_key(str(runs.key_file(folder)))

  def exchange(self, name="exchange"):
    return exchanges.open_exchange(str(self.folder / name), self.key)

  def process(self, host="a", exchange=None, **data):
    """A process's config, its build arguments, and its view of the run."""
    config = self.config.with_keys("data", **data)
    run = record_lib.RunData(config, exchange or self.exchange())
    cache = {"cache_dir": str(self.folder / host), "run_data": run}
    return config, cache, run

  def start(self, run_id="1", creates=True):
    """Does what a syncer does."""
    exchange = self.exchange()
    config, cache, run = self.process(exchange=exchange)
    data = corpus.open_data(config, **cache)
    run.take_part()
    run.offer(run_id)
    if creates:
      self.create(exchange, run_id)
    return data

  def create(self, exchange, run_id):
    job = startup.create_run(self.config, run_id, 1, (), messages.NO_LAYOUT)
    run_calls(job, exchange)

  def open(self, host="a", *, trains=True, **data):
    config, cache, run = self.process(host, **data)
    if trains:
      run.take_part()
    opened = corpus.open_data(config, **cache)
    run.enter()
    return opened

  def refusal(self, **arguments):
    before = contents(self.folder / "exchange")
    with pytest.raises(ConfigError) as error:
      self.open(**arguments)
    assert contents(self.folder / "exchange") == before
    return str(error.value)

  def records(self):
    exchange = self.exchange()
    run_id = record_lib.first_commit(exchange).run_id
    return record_lib.Records(exchange, run_id).read()


def accepting(refusal):
  return re.search(r"--config\.data\.accept=(\S+)$", refusal)[1]


def tokens(data):
  return data.train.stream[:].tolist()


def test_touched_copied_and_moved_files_are_no_change(tmp_path):
  run = Run(tmp_path)
  expected = tokens(run.start())
  assert tokens(run.open()) == expected
  assert len(list((tmp_path / "a").iterdir())) == 1  # tokenized once
  os.utime(run.text / "03.txt", (1, 1))
  assert tokens(run.open()) == expected
  moved = shutil.copytree(run.text, tmp_path / "moved")
  shutil.rmtree(run.text)
  assert tokens(run.open("b", path=str(moved))) == expected
  assert len(run.records()) == 1


def test_changed_files_are_refused_by_name_until_accepted(tmp_path):
  run = Run(tmp_path)
  first = run.start()
  (run.text / "00-new.txt").write_text(OTHER_TEXT)
  (run.text / "03.txt").write_text("Another text.")
  (run.text / "04.txt").unlink()
  said = run.refusal(host="another machine")
  assert "added '00-new.txt'; removed '04.txt'; modified '03.txt'; it" in said
  assert run.refusal(trains=False) == said
  assert run.refusal(accept="data-0123456789abcdef") == said

  run.open(trains=False, accept=accepting(said))
  assert len(run.records()) == 1  # Who only reads does not write.
  changed = run.open(accept=accepting(said))
  assert changed.tokenizer.definition == first.tokenizer.definition
  assert OTHER_TEXT.encode() in first.tokenizer.decode(tokens(changed))
  alone = corpus.open_data(run.config, str(tmp_path / "a"))
  assert alone.tokenizer.definition != first.tokenizer.definition
  assert tokens(run.open()) == tokens(changed)  # The flag is needed once.
  assert len(run.records()) == 2

  (run.text / "05.txt").write_text("A later change.")
  assert "modified '05.txt'" in run.refusal(accept=accepting(said))


def test_a_learner_that_was_early_is_checked_when_the_run_begins(tmp_path):
  run = Run(tmp_path, tokenizer="byte", vocab_size=1024)
  other = shutil.copytree(run.text, tmp_path / "other")
  (other / "02.txt").write_text(OTHER_TEXT)
  config, cache, early = run.process("b", path=str(other))
  corpus.load_corpus(config, **cache)  # as a user's program does
  early.take_part()
  run.start()
  with pytest.raises(ConfigError, match="modified '02.txt'"):
    early.enter()


def test_a_start_that_failed_binds_nobody(tmp_path):
  run = Run(tmp_path)
  failed, own = "f" * 32, {"corpus/train.txt", "corpus/shard.0"}
  for key in own:
    run.exchange().put(key, b"The user's text.")
  run.start(failed, creates=False)
  (run.text / "02.txt").write_text(OTHER_TEXT)
  expected = tokens(run.start("2"))
  assert tokens(run.open("b")) == expected
  assert run.exchange().list(f"corpus/{failed}.")
  run.start("resumed", creates=False)
  left = set(run.exchange().list("corpus/"))
  assert {x for x in left if not x.startswith("corpus/2.")} == own


def test_the_tokenizer_needs_neither_its_file_nor_the_data(tmp_path):
  file = tmp_path / "tokenizer.json"
  file.write_text(definition := train_bpe([OTHER_TEXT.encode()], 300))
  (tmp_path / "chat_template.jinja").write_text("{{ messages }}")
  run = Run(tmp_path, tokenizer="file", tokenizer_path=str(file))
  expected = tokens(run.start())
  file.write_text(train_bpe([b"Document 1"], 300))
  (tmp_path / "chat_template.jinja").unlink()
  assert tokens(run.open("b")) == expected
  file.unlink()
  shutil.rmtree(run.text)
  config, cache, _ = run.process("c")
  program = build(config, None, **cache)
  assert program.tokenizer.definition == definition
  assert program.chat_template.source == "{{ messages }}"


def test_other_prepared_tokens_need_the_tokenizer_of_the_run(tmp_path):
  run = Run(tmp_path)
  text, file = run.config, tmp_path / "tokenizer.json"
  writing.write_tokens(text, tmp_path / "first")
  run.config = text.with_keys(
    "data", source="tokens", path=str(tmp_path / "first")
  )
  file.write_text(run.start().tokenizer.definition)
  (run.text / "00-new.txt").write_text(OTHER_TEXT)
  writing.write_tokens(text, tmp_path / "retrained")
  said = run.refusal(path=str(tmp_path / "retrained"))
  assert "another tokenizer" in said and "accept" not in said
  own = text.with_keys("data", tokenizer="file", tokenizer_path=str(file))
  writing.write_tokens(own, more := tmp_path / "more")
  said = run.refusal(path=str(more))
  assert "added '00-new.txt'" in said
  run.open(path=str(more), accept=accepting(said))
  assert len(run.records()) == 2


def own_samples(config):
  """A `data.source` that trains its own tokenizer."""
  with open(f"{config.data.path}/00.txt", "rb") as file:
    text = file.read()
  tokenizer = TrainedTokenizer(train_bpe([text], 300))
  windows = corpus.Windows(np.zeros(999, int), 16)
  return Data(tokenizer, windows, windows)


def test_the_tokenizer_of_a_function_may_not_change(tmp_path):
  run = Run(tmp_path, source=f"{__name__}:own_samples")
  run.start()
  run.open()
  moved = shutil.copytree(run.text, tmp_path / "copy")
  assert "no fingerprint of its files" in run.refusal(path=str(moved))
  (run.text / "00.txt").write_text(OTHER_TEXT)
  assert "another tokenizer" in run.refusal()


@pytest.mark.parametrize("name", ["record", "tokenizer"])
def test_a_damaged_record_is_named(tmp_path, name):
  run = Run(tmp_path)
  run.start()
  key = f"corpus/1.{0 if name == 'record' else run.records()[0].tokenizer}"
  path = tmp_path / "exchange" / key
  assert b"ddiloco-sealed" in path.read_bytes()[:30]
  path.write_bytes(flip(path.read_bytes()))
  with pytest.raises(DamagedRun, match=f"{key} in the exchange is damaged"):
    run.open()


def test_a_restored_run_has_the_tokenizer_and_the_newest_data(tmp_path):
  run = Run(tmp_path)
  definition = run.start().tokenizer.definition
  (run.text / "00-new.txt").write_text(OTHER_TEXT)
  expected = tokens(run.open(accept=accepting(run.refusal())))
  source, target = run.exchange(), run.exchange("restored")
  record_lib.copy(source, record_lib.first_commit(source), target, "2")
  run.create(target, "2")
  restored = run.open("b", exchange=run.exchange("restored"))
  assert restored.tokenizer.definition == definition
  assert tokens(restored) == expected
  summary = record_lib.summary_of(run.exchange("restored"))
  assert summary["documents_train"] == 11


def test_a_replay_gives_each_life_the_data_that_it_had(tmp_path):
  run = Run(tmp_path)
  before = tokens(run.start())
  exchange = run.exchange()
  first = record_lib.first_commit(exchange)
  exchange.put(keys.member(0, 1), b"")
  (run.text / "00-new.txt").write_text(OTHER_TEXT)
  after = tokens(run.open(accept=accepting(run.refusal())))
  recorded = record_lib.Recorded.read(exchange, first)

  def replayed(host, *life):
    sent = copy.deepcopy(recorded)  # as it is sent to the process of a shape
    data, cache = sent.of_life(*life, ""), str(tmp_path / host)
    return tokens(corpus.open_data(run.config, cache, run_data=data))

  assert replayed("a", 0, 1) == before != after
  assert replayed("a", 0, 2) == replayed("b", 1, 1) == after
  with pytest.raises(ConfigError, match="not in the workdir's cache"):
    replayed("b", 0, 1)


@pytest.mark.parametrize("number", [4, 9])
def test_a_run_of_an_earlier_release_keeps_its_tokenizer(tmp_path, number):
  """It is in the workdir's cache, and nowhere else."""
  run = Run(tmp_path)
  stored = runs.unpack(number, tmp_path).open().get(keys.commit(0)).value
  commit = messages.decode(messages.Commit, stored)
  config = wire.canonical_json(run.config.to_dict()).decode()
  genesis = replace(commit.genesis, config=config)
  commit = replace(commit, genesis=genesis)
  run.exchange().put(keys.commit(0), messages.encode(commit))
  old = tmp_path / "a" / ("tokens-old" if number == 9 else "bpe-old")
  writing.write_tokens(run.config, old)
  definition = (old / "tokenizer.json").read_text()
  as_release_0_2(old)
  if number == 4:
    (old / "manifest.json").unlink()
    for name in ("train", "heldout"):
      np.save(old / name, np.fromfile(old / f"{name}.bin", np.uint16))
  assert tokens(run.open(trains=False)) == (
    np.fromfile(old / "train.bin", np.uint16).tolist()
  )
  assert not run.records()

  (run.text / "00-new.txt").write_text(OTHER_TEXT)
  config, cache, _ = run.process()
  assert build(config, None, **cache).tokenizer.definition == definition
  said = run.refusal()
  assert f"not the last ones of the run, in {old}" in said
  run.open(accept=accepting(said))
  (record,) = run.records()
  assert record.legacy
  assert run.open("b").tokenizer.definition == definition

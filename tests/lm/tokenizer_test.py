"""Tokenizers: round trips, sizes, determinism."""

import dataclasses
import json

import numpy as np
import pytest
import tokenizers
from hypothesis import given
from hypothesis import strategies as st

from ddiloco.config import Config, ConfigError, DataConfig, InitConfig
from ddiloco.lm import tokenizer as lib


def released():
  """A small one of Gemma's kind: spaces are bars, rare letters bytes."""
  tokenizer = tokenizers.Tokenizer(
    tokenizers.models.BPE(byte_fallback=True, fuse_unk=True, unk_token="<unk>")
  )
  tokenizer.normalizer = tokenizers.normalizers.Replace(" ", BAR)
  tokenizer.decoder = tokenizers.decoders.Sequence(
    [
      tokenizers.decoders.Replace(BAR, " "),
      tokenizers.decoders.ByteFallback(),
      tokenizers.decoders.Fuse(),
    ]
  )
  special = ["<pad>", "<eos>", "<bos>", "<unk>"]
  letters = [f"<0x{byte:02X}>" for byte in range(256)]
  trainer = tokenizers.trainers.BpeTrainer(
    vocab_size=400, special_tokens=special + letters, show_progress=False
  )
  tokenizer.train_from_iterator([text.decode() for text in TEXT], trainer)
  definition = json.loads(tokenizer.to_str())
  for token in definition["added_tokens"]:
    token["special"] = token["content"] in special
  tokenizer = tokenizers.Tokenizer.from_str(json.dumps(definition))
  tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
    "<bos> $A", special_tokens=[("<bos>", special.index("<bos>"))]
  )
  return tokenizer.to_str()


BAR = "\u2581"
TEXT = [f"the cat and the dog number {i} sat there".encode() for i in range(40)]
BYTE = lib.ByteTokenizer()
BPE = lib.TrainedTokenizer(lib.train_bpe(TEXT, 300))
RELEASED = lib.TrainedTokenizer(released())
ALL = pytest.mark.parametrize(
  "tokenizer", [BYTE, BPE, RELEASED], ids=["byte", "bpe", "released"]
)
EDGE_DOCUMENTS = [
  b"the dog",
  "naïve 猫 🐈\n\t\0".encode(),
  b"<|separator|> x  y",
]


@ALL
def test_streams_have_a_separator_before_each_document(tokenizer):
  stream = tokenizer.encode(EDGE_DOCUMENTS)
  assert stream.dtype == np.uint16
  starts = np.nonzero(stream == tokenizer.separator)[0]
  assert len(starts) == 3 and starts[0] == 0
  parts = np.split(stream, starts[1:])
  for document, part in zip(EDGE_DOCUMENTS, parts, strict=True):
    assert tokenizer.decode(part) == document
  assert tokenizer.decode(stream) == b"".join(EDGE_DOCUMENTS)


@pytest.mark.slow
@ALL
@given(text=st.text(max_size=40))
def test_any_text_survives(tokenizer, text):
  document = text.encode("utf-8", "ignore")
  stream = tokenizer.encode([document])
  assert tokenizer.decode(stream) == document
  assert tokenizer.token_bytes[stream].sum() == len(document)


def test_bpe_is_shorter_than_bytes_and_within_its_vocabulary():
  stream = BPE.encode(TEXT)
  assert len(stream) < 0.5 * len(BYTE.encode(TEXT))
  assert stream.max() == BPE.separator < 300
  assert len(BPE.token_bytes) == BPE.separator + 1


def test_a_released_one_puts_its_own_token_before_documents():
  assert RELEASED.separator == 2
  stream = RELEASED.encode([b"the <eos> cat", b"<bos>"])
  assert (stream == 2).sum() == 2 and 1 not in stream, "a text spelled one"


def test_a_file_that_does_not_fit_is_refused(tmp_path):
  path = tmp_path / "tokenizer.json"
  path.write_text(RELEASED.definition)
  size = len(RELEASED.token_bytes)
  data = DataConfig(tokenizer="file", vocab_size=size)
  config = Config(data=data, init=InitConfig(path=str(tmp_path)))
  assert lib.read_tokenizer(config).definition == RELEASED.definition
  less = dataclasses.replace(data, vocab_size=size - 1)
  with pytest.raises(ConfigError, match=f"tokenizer.json has {size} ids"):
    lib.read_tokenizer(dataclasses.replace(config, data=less))
  path.write_text("{}")
  with pytest.raises(ConfigError, match="Name a tokenizer.json"):
    lib.read_tokenizer(config)


def test_large_vocabularies_get_wider_tokens():
  assert lib.token_dtype(2**16) == np.uint16
  assert lib.token_dtype(2**16 + 1) == np.uint32

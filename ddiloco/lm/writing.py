"""Tokenises text into files that `corpus` maps.

An interrupted `launch.prepare` goes on from what it has written.
"""

import contextlib
import fcntl
import functools
import hashlib
import itertools
import json
import os
import pathlib
import shutil
import tempfile
import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from ddiloco.config import Config, ConfigError, DataConfig
from ddiloco.lm import documents
from ddiloco.lm.tokenizer import (
  ByteTokenizer,
  Tokenizer,
  TrainedTokenizer,
  read_tokenizer,
  token_dtype,
  tokenizer_file,
  train_bpe,
)
from ddiloco.lm.weights import TOKENIZER

MANIFEST = "manifest.json"
_MADE_OF = "made_of"  # the key of the text, while files are written
BLOCK_BYTES = 1 << 20  # that share a checksum
PIECE_BYTES = 1 << 26  # that go to a bucket, or come from it, at once
_TEXT_BYTES = 1 << 20  # encoded at once, if no document is larger
_BPE_TEXT_BYTES = 1 << 30  # that a BPE learns from, at most


def text_key(config: Config) -> str:
  """The cache key of a text's tokens: it changes whenever a file does."""
  data, files = config.data, []
  named = [tokenizer_file(config)] if data.tokenizer == "file" else []
  # A tokenizer that is missing is refused where it is read.
  for path in [*documents.files(data), *filter(pathlib.Path.exists, named)]:
    stat = path.stat()
    files.append([str(path.absolute()), stat.st_size, stat.st_ctime_ns])
  if data.path.startswith(documents.LIBRARIES):  # known by its name
    files.append(data.path)
  # Options are for functions that bring documents.
  facts = [data.source, options(data), documents.label_kind(data), files]
  text = json.dumps([*facts, config.to_dict()["options"]])
  return hashlib.sha256(text.encode()).hexdigest()[:32]


def options(data: DataConfig) -> dict[str, Any]:
  """What tokens depend on besides the text."""
  return {
    "tokenizer": data.tokenizer,
    "vocab_size": data.vocab_size,
    "heldout_documents": data.heldout_documents,
    "fields": list(data.fields),
  }


def digest(about: dict[str, Any]) -> str:
  """The SHA-256 of a manifest's contents."""
  return hashlib.sha256(json.dumps(about).encode()).hexdigest()


# --- Directories --------------------------------------------------------------


@contextlib.contextmanager
def new_directory(path: pathlib.Path) -> Iterator[pathlib.Path]:
  """A directory that gets its name when it is complete: nobody sees a part."""
  path.parent.mkdir(parents=True, exist_ok=True)
  with tempfile.TemporaryDirectory(
    dir=path.parent, prefix=".unfinished-"
  ) as scratch:
    draft = pathlib.Path(scratch) / "made"
    draft.mkdir()
    yield draft
    os.rename(draft, path)  # an empty directory may be replaced


@contextlib.contextmanager
def new_tokens(folder: pathlib.Path) -> Iterator[pathlib.Path]:
  """A `new_directory` that another process may finish first, identically."""
  try:
    with new_directory(folder) as draft:
      yield draft
  except OSError:
    if not (folder / MANIFEST).is_file():
      raise


@contextlib.contextmanager
def _kept_directory(path: pathlib.Path) -> Iterator[pathlib.Path]:
  """A `new_directory` that keeps what an interrupted process left in it."""
  draft = path.with_name(f".{path.name}.unfinished")
  draft.mkdir(parents=True, exist_ok=True)
  lock = os.open(draft, os.O_RDONLY)
  try:
    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    yield draft
    os.rename(draft, path)
  except BlockingIOError as error:
    raise ConfigError(
      f"another process is writing {path}. Wait for it, or name another one."
    ) from error
  finally:
    os.close(lock)


class Bucket:
  """A folder of a bucket that is to have tokens; raises `ConfigError`."""

  def __init__(self, url: str):
    """Checks, before the work, that the folder is new and can be written."""
    import tensorstore as ts

    self._url = url
    with self._explained():
      self._store = ts.KvStore.open(url.rstrip("/") + "/").result()
      if self._store.read(MANIFEST).result().value:
        raise ValueError("it has tokens already")
      self._store[_MADE_OF] = b"trial"
      del self._store[_MADE_OF]

  def take(self, folder: pathlib.Path) -> None:
    """Moves tokens there, in pieces; nobody reads them without the manifest."""
    manifest = (folder / MANIFEST).read_bytes()
    with self._explained():
      for name, facts in json.loads(manifest)["about"]["files"].items():
        with open(folder / name, "rb") as file:
          for start in range(0, facts["bytes"], PIECE_BYTES):
            self._store[f"{name}.{start}"] = file.read(PIECE_BYTES)
      self._store[MANIFEST] = manifest
    shutil.rmtree(folder)

  @contextlib.contextmanager
  def _explained(self) -> Iterator[None]:
    try:
      yield
    except ValueError as error:  # whatever TensorStore has to say
      cause = str(error).partition(" [")[0]
      raise ConfigError(
        f"--output={self._url} cannot be written: {cause}. Check the bucket "
        "and your rights, or name another folder."
      ) from error


# --- Writing ------------------------------------------------------------------


def write_tokens(
  config: Config, folder: pathlib.Path, *, resumable: bool = False
) -> None:
  """Tokenises the text into a new directory; raises `ConfigError`."""
  data, survey = config.data, documents.survey(config)
  kind = documents.label_kind(data)
  numbers = {name: i for i, name in enumerate(survey.labels)}
  with (_kept_directory if resumable else new_tokens)(folder) as draft:
    tokenizer = _tokenizer(draft, config, survey)
    with (
      _Part(draft, "train", tokenizer) as train,
      _Part(draft, "heldout", tokenizer) as heldout,
    ):
      for group in _groups(documents.split(config, survey)):
        for part, trained in ((train, True), (heldout, False)):
          batch = [x for x, is_train in group if is_train == trained]
          part.add(batch, [numbers.get(x.labels.get(kind), 0) for x in batch])
    (draft / _MADE_OF).unlink()
    names = sorted(path.name for path in draft.iterdir())
    about = {
      "options": options(data),
      "labelled_by": kind if survey.labels else "",
      "labels": survey.labels,
      "files": {name: _file_facts(draft / name) for name in names},
    }
    manifest = {"sha256": digest(about), "about": about}
    (draft / MANIFEST).write_text(json.dumps(manifest), encoding="utf-8")


def _tokenizer(
  folder: pathlib.Path, config: Config, survey: documents.Survey
) -> Tokenizer:
  """The config's tokenizer, whose definition is kept in the folder.

  What else is there is deleted, unless it was made of the same text.
  """
  path, made_of, key = folder / TOKENIZER, folder / _MADE_OF, text_key(config)
  goes_on = made_of.exists() and made_of.read_text() == key
  if not goes_on:
    for file in folder.iterdir():
      file.unlink()
  if config.data.tokenizer == "byte":
    tokenizer = ByteTokenizer()
  elif goes_on:
    tokenizer = TrainedTokenizer(path.read_text(encoding="utf-8"))
  else:
    if config.data.tokenizer == "bpe":
      tokenizer = TrainedTokenizer(_train_bpe(config, survey))
    else:
      tokenizer = read_tokenizer(config)
    path.write_text(tokenizer.definition, encoding="utf-8")
  made_of.write_text(key)
  return tokenizer


def _train_bpe(config: Config, survey: documents.Survey) -> str:
  # Evenly spread documents, if there are too many.
  every = -(-survey.num_bytes // _BPE_TEXT_BYTES)
  split = documents.split(config, survey)
  texts = (document.text for document, is_train in split if is_train)
  sample = itertools.islice(texts, 0, None, every)
  return train_bpe(sample, config.data.vocab_size)


class _Part(contextlib.ExitStack):
  """A stream on its way to the disk, and the table of its documents."""

  def __init__(self, folder: pathlib.Path, name: str, tokenizer: Tokenizer):
    """Goes on at the last document that is there: it may be incomplete."""
    super().__init__()
    self._tokenizer = tokenizer
    self._tokens, self._table = (
      self.enter_context(open(folder / f"{name}.{kind}", "ab"))
      for kind in ("bin", "documents")
    )
    starts = np.fromfile(self._table.name, np.int64)[::3]
    itemsize = token_dtype(len(tokenizer.token_bytes)).itemsize
    self._done = max(len(starts) - 1, 0)
    self._written = int(starts[-1]) if len(starts) else 0
    self._table.truncate(self._done * 3 * 8)
    self._tokens.truncate(self._written * itemsize)

  def add(self, batch: Sequence[documents.Document], labels: list[int]) -> None:
    """Appends documents, but for those that an interrupted process wrote."""
    done = min(self._done, len(batch))
    self._done -= done
    batch, labels = batch[done:], labels[done:]
    parts = [part for x in batch for part in (x.prompt, x.text)]
    tokens = self._tokenizer.encode(parts)
    begins = np.flatnonzero(tokens == self._tokenizer.separator)
    starts, texts = begins[::2], begins[1::2]
    prompts = texts - starts - 1
    tokens = np.delete(tokens, texts)  # one separator is enough
    starts = starts - np.arange(len(batch))
    table = np.stack([starts + self._written, prompts, labels], axis=1)
    self._written += len(tokens)
    # The table names no tokens that are not there.
    for file, rows in ((self._tokens, tokens), (self._table, table)):
      file.write(rows.tobytes())
      file.flush()


def _groups(
  split: Iterator[tuple[documents.Document, bool]],
) -> Iterator[list[tuple[documents.Document, bool]]]:
  """Documents that are encoded together, by all threads."""
  group, size = [], 0
  for document, is_train in split:
    group.append((document, is_train))
    size += len(document.text)
    if size >= _TEXT_BYTES:
      yield group
      group, size = [], 0
  if group:
    yield group


def _file_facts(path: pathlib.Path) -> dict[str, Any]:
  with open(path, "rb") as file:
    blocks = iter(functools.partial(file.read, BLOCK_BYTES), b"")
    crc32 = [zlib.crc32(block) for block in blocks]
  return {"bytes": path.stat().st_size, "crc32": crc32}

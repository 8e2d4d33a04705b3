"""The data set that a config names: tokenised text, or a function's own.

Text is tokenised once, into a directory of its own:

  train.bin, heldout.bin   token ids, a separator before each document
  train.documents, heldout.documents
                           of each document, its start, the length of its
                           prompt in tokens, and the index of its label
  tokenizer.json           of a trained BPE
  manifest.json            sizes and checksums of these, names of the labels,
                           and the options that the text was tokenised with

Files are mapped, not read into memory: whoever needs some tokens looks at that
part, whose checksums are compared when it is first read. The directory is made
in a run's cache, or written anywhere by `launch.prepare` and named by
`data.source = "tokens"`. From a bucket it is copied into the cache first.
"""

import hashlib
import json
import pathlib
import tempfile
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ddiloco.config import Config, ConfigError, DataConfig
from ddiloco.engine.loading import load_function
from ddiloco.lm import documents
from ddiloco.lm.data import Batch, Data, Labels, optional_arrays
from ddiloco.lm.tokenizer import (
  ByteTokenizer,
  Tokenizer,
  TrainedTokenizer,
  token_dtype,
  vocab_size,
)
from ddiloco.lm.weights import TOKENIZER
from ddiloco.lm.writing import (
  BLOCK_BYTES,
  MANIFEST,
  PIECE_BYTES,
  digest,
  new_tokens,
  options,
  text_key,
  write_tokens,
)

# --- Samples ------------------------------------------------------------------


def open_data(config: Config, cache_dir: str | None) -> Data:
  """Opens the data of `config.data`; raises `ConfigError`.

  What is made from text is kept under `cache_dir`.
  """
  source = config.data.source
  if ":" in source:
    data = load_function("data.source", source)(config)
    if isinstance(data, Data):
      ids, limit = len(data.tokenizer.token_bytes), vocab_size(config.data)
      if ids > limit:
        raise ConfigError(
          f"data.source = {source!r} has {ids} token ids, but the model has "
          f"{limit}. Set data.tokenizer='bpe' and data.vocab_size={ids}."
        )
      return data
  if config.model.image_size:
    raise ConfigError(
      f"model.image_size = {config.model.image_size}, but data.source = "
      f"{source!r} has no images. Set it to 0, or name a data set that has."
    )
  corpus, length = load_corpus(config, cache_dir), config.data.sequence_length
  arrays = optional_arrays(config)
  return Data(
    corpus.tokenizer,
    Windows(corpus.train, length, corpus.documents, arrays),
    Windows(corpus.heldout, length, corpus.heldout_documents, arrays),
    lambda: window_labels(corpus, length),
  )


class Windows:
  """The samples of a token stream; neighbours share one token, no target."""

  def __init__(
    self,
    stream: Sequence[int],
    length: int,
    documents: np.ndarray | None = None,
    arrays: Sequence[str] = (),
  ):
    """A window has `length` targets.

    `arrays` names the optional ones of a batch. They are made of `documents`,
    [D, 2+]: where each starts, and the length of its prompt.
    """
    self._stream, self._length = stream, length
    self._documents, self._arrays = documents, arrays

  def __len__(self) -> int:
    return max(0, (len(self._stream) - 1) // self._length)

  def batch(self, samples: Sequence[int], rows: int) -> Batch:
    """The given windows in a batch of `rows` rows."""
    tokens = np.zeros((rows, self._length + 1), np.int32)
    for row, window in enumerate(samples):
      start = window * self._length
      tokens[row] = self._stream[start : start + self._length + 1]
    mask = (np.arange(rows) < len(samples)).astype(np.float32)
    if not self._arrays:
      return Batch(tokens, mask)
    positions = np.zeros((rows, 1), int)
    positions[: len(samples), 0] = np.multiply(samples, self._length)
    positions = positions + np.arange(self._length + 1)
    starts, prompts, *_ = self._documents.T
    document = np.searchsorted(starts, positions, side="right") - 1
    inside = positions - starts[document]  # 0: the separator
    # A text's end is its last target: the next one's separator.
    trained = (inside == 0) | (inside > prompts[document])
    optional = {
      "targets": trained[:, 1:].astype(np.float32),
      "documents": (document - document[:, :1])[:, :-1].astype(np.int32),
    }
    return Batch(tokens, mask, **{x: optional[x] for x in self._arrays})


def window_labels(corpus: "Corpus", length: int) -> Labels | None:
  """A window has the label of the document of its first target."""
  if not corpus.labels:
    return None
  starts, _, labels = corpus.documents.T
  targets = np.arange(len(Windows(corpus.train, length))) * length + 1
  document = np.searchsorted(starts, targets, side="right") - 1
  # Without the labels of documents in which no window begins.
  present, of_window = np.unique(labels[document], return_inverse=True)
  return Labels(tuple(corpus.labels[i] for i in present), of_window)


# --- Tokens -------------------------------------------------------------------


class Stream:
  """A mapped file of numbers, of which slices are read.

  Raises `ConfigError` where the file is not what was written.
  """

  def __init__(self, path: pathlib.Path, dtype: Any, facts: dict[str, Any]):
    """`facts` is what the manifest says of the file."""
    self._path, self._crc32 = path, facts["crc32"]
    size = path.stat().st_size if path.is_file() else 0
    if size != facts["bytes"]:
      raise _damaged(path, f"it has {size} bytes, not {facts['bytes']}")
    self._bytes = np.asarray(np.memmap(path, np.uint8, "r"))
    self._numbers = self._bytes.view(dtype)
    self._sound = bytearray(len(self._crc32))  # 1: the block was compared

  def __len__(self) -> int:
    return len(self._numbers)

  def __getitem__(self, part: slice) -> np.ndarray:
    start, stop, step = part.indices(len(self))
    size = self._numbers.itemsize
    for block in range(
      start * size // BLOCK_BYTES, -(-stop * size // BLOCK_BYTES)
    ):
      first = block * BLOCK_BYTES
      if not self._sound[block]:
        crc32 = zlib.crc32(self._bytes[first : first + BLOCK_BYTES])
        if crc32 != self._crc32[block]:
          raise _damaged(self._path, f"its bytes from {first} on were altered")
        self._sound[block] = 1
    return self._numbers[start:stop:step]


class Corpus(NamedTuple):
  """Token streams (unsigned integers) with a separator before each document."""

  train: Stream
  heldout: Stream
  tokenizer: Tokenizer
  # [D, 3] int64 of training documents: where one starts, the length of its
  # prompt, the index of its label.
  documents: np.ndarray
  heldout_documents: np.ndarray  # the same
  labels: tuple[str, ...] = ()  # sorted; none if some document has none


def load_corpus(
  config: Config | DataConfig, cache_dir: str | None = None
) -> Corpus:
  """Maps the tokens of `config.data`, made or fetched if they are not there.

  They are kept under `cache_dir`; without one they are made anew each time,
  with the same result. Raises `ConfigError` if the text cannot be used.
  Given only `config.data`, as in release 0.1.0, it returns the streams as NumPy
  arrays.
  """
  if isinstance(config, DataConfig):
    corpus = load_corpus(Config(data=config), cache_dir)
    return corpus._replace(train=corpus.train[:], heldout=corpus.heldout[:])
  data = config.data
  if data.source == "tokens" and "://" not in data.path:
    return open_tokens(pathlib.Path(data.path), data)
  if not cache_dir:
    with tempfile.TemporaryDirectory() as scratch:
      return load_corpus(config, scratch)  # what is mapped may be deleted
  if data.source == "tokens":
    return open_tokens(_fetched(data.path, pathlib.Path(cache_dir)), data)
  folder = pathlib.Path(cache_dir) / f"tokens-{text_key(config)}"
  if not folder.is_dir():
    write_tokens(config, folder)
  return open_tokens(folder, data)


# --- Reading ------------------------------------------------------------------


def open_tokens(folder: pathlib.Path, data: DataConfig) -> Corpus:
  """Maps a directory that `writing` made; raises `ConfigError`."""
  about = _read_manifest(folder)
  _check_options(folder, about, data)

  def stream(name: str, dtype: Any) -> Stream:
    return Stream(folder / name, dtype, about["files"][name])

  tokenizer = ByteTokenizer()
  if data.tokenizer != "byte":
    definition = stream(TOKENIZER, np.uint8)[:].tobytes().decode()
    file = pathlib.Path(data.tokenizer_path)
    if file.is_file() and file.read_text("utf-8") != definition:
      raise ConfigError(
        f"the tokens of {folder} were made with another tokenizer than "
        f"data.tokenizer_path = {str(file)!r}. Leave that out, or tokenise "
        "the text again."
      )
    tokenizer = TrainedTokenizer(definition)
  dtype = token_dtype(len(tokenizer.token_bytes))
  return Corpus(
    stream("train.bin", dtype),
    stream("heldout.bin", dtype),
    tokenizer,
    stream("train.documents", np.int64)[:].reshape(-1, 3),
    stream("heldout.documents", np.int64)[:].reshape(-1, 3),
    tuple(about["labels"]),
  )


def _read_manifest(folder: pathlib.Path) -> dict[str, Any]:
  """What a directory's manifest says of it; raises `ConfigError`."""
  path = folder / MANIFEST
  try:
    manifest = json.loads(path.read_text(encoding="utf-8"))
    if manifest["sha256"] == digest(manifest["about"]):
      return manifest["about"]
  except OSError as error:
    raise ConfigError(
      f"{folder} holds no tokens: {path} cannot be read ({error.strerror}). "
      "Name a directory that ddiloco prepare wrote."
    ) from error
  except (ValueError, KeyError, TypeError):
    pass
  raise _damaged(path, "its SHA-256 is another")


def _check_options(
  folder: pathlib.Path, about: dict[str, Any], data: DataConfig
) -> None:
  for key, ours in options(data).items():
    theirs = about["options"].get(key)
    # A released embedding has more rows than its tokenizer has ids.
    roomy = key == "vocab_size" and data.tokenizer == "file" and ours > theirs
    if ours != theirs and not roomy:
      raise ConfigError(
        f"data.{key} = {ours!r}, but {folder} was tokenised with "
        f"{theirs!r}. Set it to that, or tokenise the text again."
      )
  kind, theirs = documents.label_kind(data), about["labelled_by"]
  if data.partition != "iid" and kind != theirs:
    raise ConfigError(
      f"data.partition = {data.partition!r} needs documents labelled by "
      f"{kind}, but those of {folder} are labelled by {theirs or 'nothing'}. "
      "Tokenise the text again, with this partition."
    )


def _damaged(path: pathlib.Path, what: str) -> ConfigError:
  return ConfigError(
    f"{path} is damaged: {what}. Remove {path.parent}: tokens of a run's cache "
    "are made anew; others must be written again by ddiloco prepare."
  )


def _fetched(url: str, cache: pathlib.Path) -> pathlib.Path:
  """The copy of a bucket's directory, which is made if there is none."""
  import tensorstore as ts

  try:
    store = ts.KvStore.open(url.rstrip("/") + "/").result()
    manifest = store.read(MANIFEST).result().value
    if not manifest:
      raise ValueError(f"there is no {MANIFEST}")
    folder = cache / f"tokens-{hashlib.sha256(manifest).hexdigest()[:32]}"
    if not folder.is_dir():
      with new_tokens(folder) as draft:
        (draft / MANIFEST).write_bytes(manifest)
        for name, facts in _read_manifest(draft)["files"].items():
          _copy(store, draft / pathlib.Path(name).name, facts["bytes"])
    return folder
  except ConfigError:
    raise
  except ValueError as error:  # whatever TensorStore has to say
    raise ConfigError(
      f"data.path = {url!r} cannot be read: {error}. Name a folder that "
      "ddiloco prepare wrote."
    ) from error


def _copy(store: Any, path: pathlib.Path, size: int) -> None:
  """Fetches a file that the store holds in pieces, or whole."""
  with open(path, "wb") as file:
    for start in range(0, size, PIECE_BYTES):
      part = slice(start, min(start + PIECE_BYTES, size))
      piece = store.read(f"{path.name}.{start}").result().value
      file.write(piece or store.read(path.name, byte_range=part).result().value)

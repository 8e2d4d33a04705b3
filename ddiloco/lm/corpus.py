"""The data set that a config names: tokenised text, or a function's own.

Text is tokenised once, into a directory of its own:

  train.bin, heldout.bin   token ids, a separator before each document
  train.index, heldout.index
                           checksums and marks of each block (`block_index`)
  train.documents, heldout.documents
                           of each document, its start, the length of its
                           prompt in tokens, and the index of its label
  train.labels             the start and label of each run of equal labels
  tokenizer.json           unless tokens are bytes
  chat.json                the chat template, if there is one
  sources.json             a digest of each file of the text
  manifest.json            sizes and digests of these, names of the labels,
                           and the options that the text was tokenised with

The directory is made in a run's cache, or written anywhere by `launch.prepare`
and named by `data.path`. Whoever needs some tokens reads just their blocks, and
compares their checksums. A directory of release 0.2.0 has no index: it is read
by `Stream` and `Windows`, and from a bucket it is copied into the cache first.
"""

import contextlib
import hashlib
import json
import logging
import pathlib
import tempfile
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ddiloco.config import Config, ConfigError, DataConfig
from ddiloco.engine._data import data_record, run_data
from ddiloco.engine._data.data_record import Record
from ddiloco.engine._data.run_data import Opened, Pin
from ddiloco.engine.loading import load_function
from ddiloco.lm import documents
from ddiloco.lm._hf import chat, hub
from ddiloco.lm._tokens import earlier_cache, token_store
from ddiloco.lm._tokens import manifest as manifest_lib
from ddiloco.lm._tokens.windows import StoredWindows
from ddiloco.lm.data import Batch, Data, Labels, optional_arrays
from ddiloco.lm.tokenizer import (
  ByteTokenizer,
  Tokenizer,
  TrainedTokenizer,
  _of_definition,
  _text_ids,
  token_dtype,
  vocab_size,
)
from ddiloco.lm.weights import TOKENIZER
from ddiloco.lm.writing import (
  BLOCK_BYTES,
  MANIFEST,
  PIECE_BYTES,
  _Recipe,
  _recipe_of,
  digest,
  new_tokens,
  options,
  text_key,
  write_tokens,
)

_logger = logging.getLogger("ddiloco")

# --- Samples ------------------------------------------------------------------


def open_data(config: Config, cache_dir: str | None) -> Data:
  """Opens the data of `config.data`; raises `ConfigError`.

  What is made from text is kept under `cache_dir`. If that is the one which a
  run gave to its program, the data must be the run's, and has its tokenizer.
  """
  return _open_data(config, cache_dir)[0]


def _open_data(config: Config, cache_dir: str | None) -> tuple[Data, Record]:
  """The data, and what a run records of it."""
  source = config.data.source
  if ":" in source:
    data = load_function("data.source", source)(config)
    if isinstance(data, Data):
      ids, limit = _text_ids(data.tokenizer), vocab_size(config.data)
      if ids > limit:
        raise ConfigError(
          f"data.source = {source!r} has {ids} token ids, but the model has "
          f"{limit}. Set data.tokenizer='bpe' and data.vocab_size={ids}."
        )
      opened = _describe_samples(data)
      if run := run_data.run_of(cache_dir, config):
        run.pin()
        run.report(opened)
      return data, opened.record
  if config.model.image_size:
    raise ConfigError(
      f"model.image_size = {config.model.image_size}, but data.source = "
      f"{source!r} has no images. Set it to 0, or name a data set with images."
    )
  found, tokenizer, record = _load(config, cache_dir)
  length, arrays = config.data.sequence_length, optional_arrays(config)
  if isinstance(found, Corpus):
    train = Windows(found.train, length, found.documents, arrays)
    heldout = Windows(found.heldout, length, found.heldout_documents, arrays)
    data = Data(tokenizer, train, heldout, lambda: window_labels(found, length))
    return data, record
  if found.has_chats and "targets" not in arrays:
    arrays = (*arrays, "targets")
  train = StoredWindows(found.train, length, arrays)
  heldout = StoredWindows(found.heldout, length, arrays)
  data = Data(
    tokenizer, train, heldout, lambda: found.window_labels(len(train), length)
  )
  return data, record


def _describe_samples(data: Data) -> Opened:
  """What can be told of a function's samples without making them all."""
  definition = getattr(data.tokenizer, "definition", "")
  tokenizer = data_record.digest(definition)
  size = f"{len(data.train):,} samples and {len(data.heldout):,} held out"
  fingerprint = data_record.fingerprint([tokenizer, size])
  return Opened(
    Record(fingerprint, tokenizer, custom=True, size=size), definition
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
  """Opens the tokens of `config.data`, which are made if they are not there.

  They are kept under `cache_dir`; without one they are made anew each time,
  with the same result. Raises `ConfigError` if the text cannot be used.
  Given only `config.data`, as in release 0.1.0, it returns the streams as NumPy
  arrays.
  """
  if isinstance(config, DataConfig):
    corpus = load_corpus(Config(data=config), cache_dir)
    return corpus._replace(train=corpus.train[:], heldout=corpus.heldout[:])
  return _corpus_of(*_load(config, cache_dir)[:2])


def _corpus_of(
  found: "Corpus | token_store.Store", tokenizer: Tokenizer
) -> Corpus:
  if isinstance(found, Corpus):
    return found
  tables = map(found.table, manifest_lib.STREAMS)
  return Corpus(found.train, found.heldout, tokenizer, *tables, found.labels)


def _load(
  config: Config, cache_dir: str | None
) -> tuple["Corpus | token_store.Store", Tokenizer, Record]:
  """The tokens, checked against the run that `cache_dir` may belong to."""
  if not cache_dir:
    with tempfile.TemporaryDirectory() as scratch:
      return _load(config, scratch)  # what is mapped may be deleted
  data, cache = config.data, pathlib.Path(cache_dir)
  run = run_data.run_of(cache_dir, config)
  pin = run and run.pin() or Pin(Record(), None)
  found = None
  if pin.any_copy:
    found = token_store.find(
      sorted(cache.glob("tokens-*")), pin.record.fingerprint
    )
  if found is None and documents.is_prepared(data):
    found, record = _open_folder(data.path, data, pin, cache)
  else:
    found = found or _tokenized(config, cache, pin)
    record = _check_store(found, data, pin)
  if isinstance(found, Corpus):
    tokenizer, sources = found.tokenizer, dict
  else:
    tokenizer, sources = _tokenizer_of(found, data, pin), found.sources
  if run:
    run.report(Opened(record, tokenizer.definition, sources))
  if not (isinstance(found, Corpus) or pin.any_copy):
    found.summary.announce()
  return found, tokenizer, record


def _run_recipe(
  config: Config, cache: pathlib.Path, pin: Pin
) -> tuple[_Recipe | None, earlier_cache.Earlier | None]:
  """The run's tokenizer, if it has one, and the earlier tokens that show it."""
  if pin.tokenizer is not None:
    template = pin.record.template
    own = "" if template == chat.DEFAULT.to_json() else template
    return _Recipe(pin.tokenizer, own), None
  earlier = pin.record.legacy and earlier_cache.find(cache, config)
  if not earlier:
    return None, None
  with contextlib.suppress(ConfigError):  # The file may be gone by now.
    if (recipe := _recipe_of(config)).definition == earlier.definition:
      return recipe, earlier
  return _Recipe(earlier.definition), earlier


def _run_tokenizer(
  config: Config, cache_dir: str | None
) -> tuple[Tokenizer, str] | None:
  """A run's tokenizer and chat template, if they are known without its data."""
  run = run_data.run_of(cache_dir, config)
  data = config.data
  if not run and data.source == "sotu" and data.tokenizer == "file":
    # Sampling from a checkpoint must not tokenize the default corpus first.
    given = _recipe_of(config)
    tokenizer = _of_definition(given.definition or "", vocab_size(data))
    return tokenizer, given.template
  pin = run and run.pin()
  if not pin or pin.record.custom:
    return None
  recipe, _ = _run_recipe(config, pathlib.Path(cache_dir), pin)
  if recipe is None:
    return None
  tokenizer = _of_definition(recipe.definition, vocab_size(config.data))
  return tokenizer, pin.record.template or recipe.template


def _tokenized(
  config: Config, cache: pathlib.Path, pin: Pin
) -> token_store.Store:
  """The text's tokens in the cache, made with the run's tokenizer, if any."""
  recipe, earlier = _run_recipe(config, cache, pin)
  recipe = (recipe or _recipe_of(config))._replace(legacy=pin.record.legacy)

  def opened(folder: pathlib.Path) -> token_store.Store:
    place = manifest_lib.Folder(str(folder))
    return token_store.Store(place, place.read())

  if config.data.tokenizer == "bpe" and recipe.definition:
    # The process that trained the BPE could not name its tokens after it.
    key = text_key(config, recipe._replace(definition=None))
    if (folder := cache / f"tokens-{key}").is_dir():
      store = opened(folder)
      if store.tokenizer == data_record.digest(recipe.definition):
        return store
  folder = cache / f"tokens-{text_key(config, recipe)}"
  if not folder.is_dir():
    write_tokens(config, folder, recipe=recipe)
  store = opened(folder)
  if earlier is not None and config.data.accept != store.fingerprint:
    if change := earlier.change(folder):
      raise run_data.refusal(config, change, store.fingerprint)
  return store


# --- Reading ------------------------------------------------------------------


def open_tokens(folder: pathlib.Path, data: DataConfig) -> Corpus:
  """Opens a directory that `writing` made; raises `ConfigError`."""
  pin = Pin(Record(), None)
  found, _ = _open_folder(str(folder), data, pin, folder)
  if isinstance(found, Corpus):
    return found
  return _corpus_of(found, _tokenizer_of(found, data, pin))


def _open_folder(
  where: str, data: DataConfig, pin: Pin, cache: pathlib.Path
) -> tuple["Corpus | token_store.Store", Record]:
  """Prepared tokens of any release, and what a run records of them."""
  folder = manifest_lib.Folder(where)
  if about := folder.read():
    store = token_store.Store(folder, about)
    return store, _check_store(store, data, pin)
  path = pathlib.Path(folder.where)
  if not folder.is_local:
    _logger.info(
      "%s was prepared by an earlier release, so all of it is copied into %s. "
      "Tokens that are prepared again are read on demand.",
      where,
      cache,
    )
    path = _fetched(where, cache)
  corpus = _open_without_index(path, data)
  return corpus, Record(
    fingerprint=data_record.fingerprint(_read_manifest(path)["files"]),
    tokenizer=data_record.digest(corpus.tokenizer.definition),
    legacy=pin.record.legacy,
    size=_size(corpus),
  )


def _size(tokens: "Corpus | token_store.Store") -> str:
  return f"{len(tokens.train):,} tokens and {len(tokens.heldout):,} held out"


def _check_store(
  store: token_store.Store, data: DataConfig, pin: Pin
) -> Record:
  """What a run records of a store; `ConfigError` unless the config fits it."""
  theirs = dict(store.options)
  if data.tokenizer == "file" or pin.tokenizer is not None:
    theirs["vocab_size"] = data.vocab_size  # It must only hold all IDs.
  if pin.tokenizer is not None:  # The run compares the tokenizers themselves.
    theirs["tokenizer"] = data.tokenizer
  about = {"options": theirs, "labelled_by": store.labelled_by}
  _check_options(store.where, about, data)
  is_ours = pin.tokenizer is None or store.tokenizer == pin.record.tokenizer
  if is_ours and store.ids > vocab_size(data):
    raise ConfigError(
      f"data.vocab_size = {data.vocab_size}, but the tokens of {store.where} "
      f"need {store.ids} IDs. Set it to that, or to the size of the "
      "checkpoint's embedding."
    )
  return Record(
    fingerprint=store.fingerprint,
    tokenizer=store.tokenizer,
    template=store.template() or pin.record.template,
    legacy=pin.record.legacy,
    size=_size(store),
    summary=json.dumps(store.summary.to_dict()),
  )


def _tokenizer_of(
  store: token_store.Store, data: DataConfig, pin: Pin
) -> Tokenizer:
  """A store's tokenizer. Within a run, the file of the config has no say."""
  is_known = store.tokenizer == pin.record.tokenizer
  definition = pin.tokenizer if is_known else None
  if definition is None:
    definition = store.definition()
    if pin.tokenizer is None and documents.is_prepared(data):
      _check_tokenizer_file(store.where, definition, data)
  return _of_definition(definition, vocab_size(data))


def _check_tokenizer_file(
  folder: pathlib.Path | str, definition: str, data: DataConfig
) -> None:
  if not data.tokenizer_path:
    return
  file = hub.tokenizer_file(data.tokenizer_path)
  if file.is_file() and file.read_text("utf-8") != definition:
    raise ConfigError(
      f"the tokens of {folder} were made with another tokenizer than "
      f"data.tokenizer_path = {str(file)!r}. Leave that out, or tokenize the "
      "text again."
    )


def _open_without_index(folder: pathlib.Path, data: DataConfig) -> Corpus:
  """Maps a directory that release 0.2.0 wrote."""
  about = _read_manifest(folder)
  _check_options(folder, about, data)

  def stream(name: str, dtype: Any) -> Stream:
    return Stream(folder / name, dtype, about["files"][name])

  tokenizer = ByteTokenizer()
  if data.tokenizer != "byte":
    definition = stream(TOKENIZER, np.uint8)[:].tobytes().decode()
    _check_tokenizer_file(folder, definition, data)
    tokenizer = TrainedTokenizer(definition, data.vocab_size)
  dtype = token_dtype(_text_ids(tokenizer))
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
  raise _damaged(path, "its SHA-256 does not match")


def _check_options(
  folder: pathlib.Path | str, about: dict[str, Any], data: DataConfig
) -> None:
  for key, ours in options(data).items():
    theirs = about["options"].get(key)
    # A released embedding has more rows than its tokenizer has ids.
    roomy = key == "vocab_size" and data.tokenizer == "file" and ours > theirs
    if ours != theirs and not roomy:
      raise ConfigError(
        f"data.{key} = {ours!r}, but {folder} was tokenized with {theirs!r}. "
        "Set it to that, or tokenize the text again."
      )
  kind, theirs = documents.label_kind(data), about["labelled_by"]
  if data.partition != "iid" and kind != theirs:
    raise ConfigError(
      f"data.partition = {data.partition!r} needs documents labelled by "
      f"{kind}, but those of {folder} are labelled by {theirs or 'nothing'}. "
      "Tokenize the text again, with this partition."
    )


def _damaged(path: pathlib.Path, what: str) -> ConfigError:
  return ConfigError(
    f"{path} is damaged: {what}. Remove {path.parent}: tokens in a run's cache "
    "are rebuilt automatically; others must be written again by ddiloco "
    "prepare."
  )


def _fetched(url: str, cache: pathlib.Path) -> pathlib.Path:
  """The copy of a bucket's directory, which is made if there is none."""
  try:
    store = manifest_lib.Folder(url).store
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

"""Makes a run's tokenizer usable by `AutoTokenizer`, with the same IDs.

The byte tokenizer has no tokenizer.json, and that of a trained BPE lacks the
separator with which every document begins.

In transformers 5, the class of a model family rebuilds its tokenizer with that
family's splitting rules. Only the generic class uses tokenizer.json as it is.
"""

import json
import pathlib

from ddiloco.lm import weights
from ddiloco.lm._hf import chat
from ddiloco.lm.tokenizer import Tokenizer

_SEPARATOR = "<|document|>"
_GENERIC = "PreTrainedTokenizerFast"
# For this model type, transformers 5 ignores the class that is named, unless
# the settings also name one in the folder. That is imported only on request.
_INSISTING_TYPE, _ITS_CLASS = "qwen2", "Qwen2Tokenizer"
_MODULE = "tokenization_generic"
_MODULE_TEXT = f"""from transformers import {_GENERIC}


class Generic({_GENERIC}):
  pass
"""
# Byte-level tokenizers spell these bytes as Latin-1, and the others as the
# characters from U+0100 on.
_PRINTABLE = (*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100))


def complete_definition(tokenizer: Tokenizer) -> str:
  """A tokenizer.json that has the separator: its own, if that has it."""
  import tokenizers

  full = tokenizers.Tokenizer.from_str(tokenizer.definition or _define_bytes())
  if full.id_to_token(tokenizer.separator) is not None:
    return tokenizer.definition
  full.add_special_tokens([_SEPARATOR])
  if full.token_to_id(_SEPARATOR) != tokenizer.separator:
    return tokenizer.definition  # Its IDs have gaps, so none can be appended.
  full.post_processor = tokenizers.processors.TemplateProcessing(
    single=f"{_SEPARATOR} $A",
    pair=f"{_SEPARATOR} $A {_SEPARATOR} $B",
    special_tokens=[(_SEPARATOR, tokenizer.separator)],
  )
  return str(full.to_str())


def _define_bytes() -> str:
  """A tokenizer.json in which token i is the byte i."""
  import tokenizers

  others = [byte for byte in range(256) if byte not in _PRINTABLE]
  vocabulary = {chr(byte): byte for byte in _PRINTABLE}
  vocabulary |= {chr(0x100 + i): byte for i, byte in enumerate(others)}
  tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
  tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(
    add_prefix_space=False, use_regex=False
  )
  tokenizer.decoder = tokenizers.decoders.ByteLevel()
  return str(tokenizer.to_str())


def is_same(file: pathlib.Path, tokenizer: Tokenizer) -> bool:
  """Whether a tokenizer.json is this tokenizer's, as it is or completed."""
  text = file.read_text(encoding="utf-8")
  return text == tokenizer.definition or text == complete_definition(tokenizer)


def complete_files(folder: pathlib.Path, tokenizer: Tokenizer) -> None:
  """Adds the separator to the tokenizer of an export, if that lacks it."""
  definition = complete_definition(tokenizer)
  if definition == tokenizer.definition:
    return
  (folder / weights.TOKENIZER).write_text(definition, encoding="utf-8")
  file = folder / chat.SETTINGS_FILE
  settings = {"tokenizer_class": _GENERIC}
  settings |= dict.fromkeys(("bos_token", "eos_token", "pad_token"), _SEPARATOR)
  if file.exists():
    settings |= json.loads(file.read_text(encoding="utf-8-sig"))
  file.write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")


def declare_generic(folder: pathlib.Path, model_type: str, length: int) -> None:
  """Makes `AutoTokenizer` use an export's tokenizer.json, up to this length."""
  file = folder / chat.SETTINGS_FILE
  before = chat.read_settings(file)
  settings = {key: x for key, x in before.items() if key != "auto_map"}
  is_its_own = str(before.get("tokenizer_class")).startswith(_ITS_CLASS)
  if not (model_type == _INSISTING_TYPE and is_its_own):
    settings["tokenizer_class"] = _GENERIC
  if model_type == _INSISTING_TYPE and not is_its_own:
    (folder / f"{_MODULE}.py").write_text(_MODULE_TEXT)
    settings["auto_map"] = {"AutoTokenizer": [None, f"{_MODULE}.Generic"]}
  most = settings.get("model_max_length")
  if isinstance(most, int | float) and most < length:
    settings["model_max_length"] = length
  if settings != before:
    file.write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")

"""What an export keeps of the released checkpoint that its run started from."""

import json
import pathlib
import shutil
from collections.abc import Mapping
from typing import Any

from ddiloco.config import Config, ConfigError
from ddiloco.lm import weights
from ddiloco.lm._hf import chat, hub

KEY = "released_config"  # of export.json, which hands it on to the next run
DTYPES = ("bfloat16", "float16", "float32")
_DTYPE_KEYS = ("dtype", "torch_dtype")  # The second is the older name.
_TOKEN_KEYS = ("bos_token_id", "eos_token_id", "pad_token_id")
# These describe files that an export does not have.
_STALE_KEYS = ("auto_map", "quantization_config")
# The defaults of max_position_embeddings in `transformers`, by model_type.
_POSITIONS = {"gemma": 131072, "llama": 2048, "mistral": 131072, "qwen": 32768}


def released_config(config: Config) -> dict[str, Any]:
  """The config.json that the run descends from; empty if there is none."""
  if not config.init.path:
    return {}
  folder = hub.config_folder(config.init.path)
  is_released = weights.is_released(folder)
  file = folder / (weights.RELEASED if is_released else weights.ABOUT)
  try:
    stored = json.loads(file.read_text(encoding="utf-8-sig"))
    return dict(stored if is_released else stored.get(KEY, {}))
  except (OSError, ValueError, TypeError, AttributeError) as error:
    raise ConfigError(
      f"{file} cannot be read: {error}. The export takes settings from it, so "
      "restore init.path."
    ) from error


def count_positions(original: Mapping[str, Any]) -> int:
  """The longest context of a checkpoint's model; 0 if that is unknown."""
  stated = original.get("text_config", original).get("max_position_embeddings")
  if type(stated) is int:
    return stated
  kind = str(original.get("model_type"))
  return next((n for name, n in _POSITIONS.items() if kind.startswith(name)), 0)


def extend_context(original: dict[str, Any], length: int) -> dict[str, Any]:
  """A checkpoint's config, with room for the sequences that a run trains on."""
  if not original or count_positions(original) >= length:
    return original
  longer = {"max_position_embeddings": length}
  if "text_config" in original:
    return original | {"text_config": original["text_config"] | longer}
  return original | longer


def dtype_of(original: Mapping[str, Any]) -> str:
  """The data type of a checkpoint's tensors; float32 if it names none."""
  for keys in (original, original.get("text_config", {})):
    for key in _DTYPE_KEYS:
      if keys.get(key) in DTYPES:
        return str(keys[key])
  return "float32"


def merged_config(
  described: Mapping[str, Any], original: Mapping[str, Any], dtype: str
) -> dict[str, Any]:
  """An export's config.json: the original's, or else the `described` one."""
  if "text_config" in original:  # Only the text model is exported.
    tokens = {k: original[k] for k in _TOKEN_KEYS if k in original}
    about = {**described, **original["text_config"], **tokens}
    about |= {key: described[key] for key in ("architectures", "model_type")}
  else:
    about = dict(original or described)
  about["vocab_size"] = described["vocab_size"]
  for key in [key for key in _DTYPE_KEYS if key in about] or _DTYPE_KEYS[:1]:
    about[key] = dtype
  return {key: x for key, x in about.items() if key not in _STALE_KEYS}


def copy_tokenizer_settings(folder: pathlib.Path, config: Config) -> None:
  """Copies the files beside the run's tokenizer, if that is still the same."""
  ours = (folder / weights.TOKENIZER).read_text(encoding="utf-8")
  for source in filter(None, (config.init.path, config.data.tokenizer_path)):
    if source == config.init.path:
      if not (hub.folder(source) / weights.TOKENIZER).exists():
        continue
    theirs = hub.tokenizer_file(source)
    if theirs.is_file() and theirs.read_text("utf-8", "replace") == ours:
      for name in hub.TOKENIZER_SETTINGS:
        if theirs.with_name(name).is_file():
          shutil.copyfile(theirs.with_name(name), folder / name)


def write_template(folder: pathlib.Path, template: chat.Template) -> None:
  """Makes the template that the run trained with the folder's template."""
  if template != chat.DEFAULT and chat.read_template(folder) == template:
    return
  (folder / chat.TEMPLATE_FILE).write_text(template.source, encoding="utf-8")
  file = folder / chat.SETTINGS_FILE
  if template.special_tokens:
    settings = {"tokenizer_class": "PreTrainedTokenizerFast"}
    if file.exists():
      settings = json.loads(file.read_text(encoding="utf-8-sig"))
    text = json.dumps({**settings, **template.special_tokens}, indent=2)
    file.write_text(text + "\n", encoding="utf-8")

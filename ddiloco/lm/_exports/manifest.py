"""export.json, which describes an export in one of ddiloco's own formats."""

import hashlib
import json
import pathlib
from typing import Any

from ddiloco.config import Config, ConfigError
from ddiloco.engine._streaming.host_bytes import as_bytes
from ddiloco.lm import weights
from ddiloco.lm._tensors import boxes
from ddiloco.lm.tokenizer import Tokenizer


def read(path: pathlib.Path) -> dict[str, Any]:
  """The checked contents of an export's export.json."""
  file = path / weights.ABOUT
  try:
    about = json.loads(file.read_text(encoding="utf-8"))
    if not isinstance(about, dict):
      raise ValueError("it does not hold a JSON object")
    kinds = {"model": dict, "sha256": dict, "tokenizer": dict | None}
    for key, kind in kinds.items():
      if not isinstance(about.get(key), kind):
        raise ValueError(f"its {key!r} is not a JSON object")
    return about
  except (ValueError, OSError) as error:
    raise ConfigError(f"{file} is damaged: {error}. Export again.") from error


def describe_tokenizer(config: Config, tokenizer: Tokenizer) -> dict[str, Any]:
  """What tells a run's tokenizer from others."""
  return {
    "kind": config.data.tokenizer,
    "vocab_size": len(tokenizer.token_bytes),
    "sha256": hashlib.sha256(tokenizer.definition.encode()).hexdigest(),
  }


def hash_tensor(tensors: boxes.Scanned, name: str) -> str:
  """The SHA-256 of a tensor's values as f32."""
  sha256 = hashlib.sha256()
  for block in tensors.scan(name):
    sha256.update(as_bytes(block.astype("<f4", copy=False)))
  return sha256.hexdigest()

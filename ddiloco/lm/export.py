"""Parameters out of a run, and into another one as its initial values.

An export is a directory: `export.json` (the model's config, the tokenizer, and
which commit it was), the tensors as an Orbax checkpoint or as safetensors, by
their paths, and `tokenizer.json` if the tokenizer was trained. A released
checkpoint will do as well, and an export can be one (`families`).
"""

import dataclasses
import hashlib
import json
import pathlib
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from ddiloco.algo.fragments import named_leaves
from ddiloco.config import Config, ConfigError, InitConfig, ModelConfig
from ddiloco.lm import families, weights
from ddiloco.lm._hf import chat, hub, origin
from ddiloco.lm.tokenizer import vocab_size
from ddiloco.lm.writing import new_directory

# What may differ between a model and its continuation.
_FREE = frozenset(
  ["preset", "compute_dtype", "remat", "remat_keeps", "fused_attention"]
)


def write(
  output: pathlib.Path,
  params: Any,
  *,
  format: str,
  config: Config,
  tokenizer: Any | None,
  facts: Mapping[str, Any],
  dtype: str | None = None,
  chat_template: chat.Template | None = None,
) -> None:
  """Writes an export, whole or not at all, in one of `weights.FORMATS`.

  The tokenizer is None if the program has none; `facts` are more for
  export.json, such as the round. `dtype` is for the format "transformers",
  and defaults to that of the checkpoint that the run started from.
  """
  check(output, format, config.model)
  original = origin.released_config(config)
  params = jax.device_get(params)
  named = {name: np.asarray(x) for name, x in named_leaves(params)}
  about = {
    "format": format,
    "program": config.program,
    **facts,
    "model": dataclasses.asdict(config.model),
    "tokenizer": tokenizer and _tokenizer_facts(config, tokenizer),
    "tensors": {name: list(x.shape) for name, x in named.items()},
    "sha256": {name: _digest(x) for name, x in named.items()},
  }
  if original:
    about[origin.KEY] = original
  try:
    with new_directory(output) as draft:
      if tokenizer is not None and tokenizer.definition:
        (draft / weights.TOKENIZER).write_text(tokenizer.definition, "utf-8")
        origin.copy_tokenizer_settings(draft, config)
        if chat_template is not None:
          origin.write_template(draft, chat_template)
      if format == "transformers":
        families.write(
          draft,
          named,
          config.model,
          vocab_size(config.data),
          facts,
          original=original or _first_config(config, tokenizer),
          dtype=dtype or origin.dtype_of(original),
        )
        if (draft / weights.TOKENIZER).exists():
          weights.write_beside(draft, "")
        return
      (draft / weights.ABOUT).write_text(json.dumps(about, indent=2) + "\n")
      if format == "orbax":
        _write_orbax(draft / weights.ORBAX, params)
      else:
        weights.save_safetensors(draft / weights.SAFETENSORS, named)
  except OSError as error:
    raise ConfigError(
      f"--output={output} cannot be written: {error.strerror or error}. Free "
      "space there, fix its permissions, or choose another."
    ) from error


def _first_config(config: Config, tokenizer: Any | None) -> dict[str, Any]:
  """The config.json of a model that descends from no released one.

  Without these keys, `transformers` would assume those of the model's family.
  """
  separator = getattr(tokenizer, "separator", None)
  return families.describe(config.model, vocab_size(config.data)) | {
    "max_position_embeddings": config.data.sequence_length,
    "bos_token_id": separator,
    "eos_token_id": separator,
    "pad_token_id": None,
  }


def check(output: pathlib.Path, format: str, model: ModelConfig) -> None:
  """`ConfigError` unless this model can be exported there, in this format."""
  check_output(output)
  if format == "transformers":
    families.family_of(model)


def check_output(output: pathlib.Path) -> None:
  """`ConfigError` unless an export may be written there."""
  if output.exists() and (not output.is_dir() or any(output.iterdir())):
    raise ConfigError(
      f"--output={output} exists already. Name a new directory, or remove it."
    )


def _write_orbax(path: pathlib.Path, params: Any) -> None:
  import orbax.checkpoint as ocp

  with ocp.StandardCheckpointer() as checkpointer:
    checkpointer.save(path.absolute(), params)


def _tokenizer_facts(config: Config, tokenizer: Any) -> dict[str, Any]:
  return {
    "kind": config.data.tokenizer,
    "vocab_size": len(tokenizer.token_bytes),
    "sha256": hashlib.sha256(tokenizer.definition.encode()).hexdigest(),
  }


def load(init: InitConfig, model: ModelConfig, like: Any) -> Any:
  """The parameters of an export of that model, as f32 arrays of the host.

  They must have the shapes of the `like` ones. Raises `ConfigError`.
  """
  path = hub.folder(init.path)
  if init.sha256 and (digest := weights.digest(path)) != init.sha256:
    raise ConfigError(
      f"init.path = {init.path!r} has changed: its SHA-256 is {digest[:12]}, "
      f"but the run was started with {init.sha256[:12]}. Restore it, or start "
      "a new run."
    )
  expected = dict(named_leaves(like))
  if weights.is_released(path):
    theirs = families.model_keys(path) | {"scan_layers": model.scan_layers}
    _check_model(path, theirs, model)
    shapes = {name: leaf.shape for name, leaf in expected.items()}
    tensors, digests = families.read_tensors(path, shapes), None
  else:
    about = _about(path)
    _check_model(path, about["model"], model)
    digests, file = about["sha256"], path / weights.SAFETENSORS
    if file.is_file():
      tensors = weights.load_safetensors(file)
    else:
      tensors = _read_orbax(path / weights.ORBAX)
  for name in sorted(tensors.keys() | expected.keys()):
    _check_tensor(path, name, tensors.get(name), expected.get(name), digests)
  leaves = [tensors[name] for name in expected]
  return jax.tree.unflatten(jax.tree.structure(like), leaves)


def _about(path: pathlib.Path) -> dict[str, Any]:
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


def _read_orbax(path: pathlib.Path) -> dict[str, np.ndarray]:
  import orbax.checkpoint as ocp

  try:
    with ocp.StandardCheckpointer() as checkpointer:
      tree = checkpointer.restore(path.absolute())
  except (ValueError, KeyError, OSError) as error:
    reason = str(error).partition("\n")[0]
    raise ConfigError(
      f"{path} cannot be read as an Orbax checkpoint: {reason}. Export again."
    ) from error
  return {name: np.asarray(leaf) for name, leaf in named_leaves(tree)}


def _digest(tensor: np.ndarray) -> str:
  numbers = np.ascontiguousarray(tensor, np.dtype("<f4")).reshape(-1)
  return hashlib.sha256(numbers.view(np.uint8)).hexdigest()


def _check_tensor(
  path: pathlib.Path,
  name: str,
  theirs: np.ndarray | None,
  ours: jax.ShapeDtypeStruct | None,
  digests: Mapping[str, str] | None,
) -> None:
  """Checks a tensor's shape and values, and its digest if any are known."""
  there, here = (getattr(x, "shape", None) for x in (theirs, ours))
  if there != here:
    raise ConfigError(
      f"init.path = {str(path)!r} does not fit the model: the shape of {name} "
      f"is {there} there and {here} here. Set data.tokenizer and "
      "data.vocab_size to those of the exported run."
    )
  if digests is not None and digests.get(name) != _digest(theirs):
    raise ConfigError(
      f"init.path = {str(path)!r} is damaged: {name} is not what was exported "
      f"(its SHA-256 should be {digests.get(name)}). Export again."
    )
  if not np.isfinite(theirs).all():
    raise ConfigError(
      f"init.path = {str(path)!r} has numbers in {name} that are not finite, "
      "and a run cannot start from them. Export an earlier state."
    )


def _check_model(
  path: pathlib.Path, exported: Mapping[str, Any], model: ModelConfig
) -> None:
  defaults = dataclasses.asdict(ModelConfig())
  for key, ours in dataclasses.asdict(model).items():
    theirs = exported.get(key, defaults[key])  # it may be older than the key
    if key not in _FREE and theirs != ours:
      raise ConfigError(
        f"model.{key} = {ours!r}, but init.path = {str(path)!r} holds a model "
        f"with {theirs!r}. Set it to that."
      )


def check_tokenizer(config: Config, tokenizer: Any) -> None:
  """`ConfigError` if an export was trained with another tokenizer."""
  path = hub.folder(config.init.path)
  if weights.is_released(path):
    file = path / weights.TOKENIZER
    if file.exists() and file.read_text("utf-8") != tokenizer.definition:
      raise ConfigError(
        f"init.path = {str(path)!r} was trained with its own tokenizer. Set "
        f"data.tokenizer='file' and data.tokenizer_path={str(file)!r}."
      )
    return
  theirs = _about(path).get("tokenizer")
  ours = _tokenizer_facts(config, tokenizer)
  if not theirs or theirs == ours:
    return
  # Older exports did not count special tokens at the vocabulary's end.
  if all(theirs.get(key) == ours[key] for key in ("kind", "sha256")):
    return
  key = next(key for key in ours if ours[key] != theirs.get(key))
  raise ConfigError(
    f"init.path = {str(path)!r} was trained with another tokenizer: its {key} "
    f"is {theirs.get(key)!r}, here it is {ours[key]!r}. Use the data and "
    "data.tokenizer of that run, or leave out init.path to start from random "
    "parameters."
  )

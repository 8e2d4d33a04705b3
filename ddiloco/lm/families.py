"""Reads and writes released checkpoints: the folders of `transformers`.

The decoder has all that the text models of these families have, so that only
names differ, and tensors are only turned: a linear layer's matrix is [out, in]
there, and queries, keys and values have no axis of heads. Of a checkpoint that
also sees images, the text model alone is taken. Nothing here needs JAX. Source:
`transformers`, models/gemma3, models/gemma4 and gemma4_unified, models/llama,
models/mistral, models/qwen3.
"""

import json
import math
import pathlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from ddiloco.config import ConfigError, ModelConfig
from ddiloco.lm import weights
from ddiloco.lm._hf import origin
from ddiloco.lm.tokenizer import padded_vocab

_LOCAL, _GLOBAL = "sliding_attention", "full_attention"
_NEEDED = {"hidden_size", "num_hidden_layers", "intermediate_size"}
# What a config.json says, by the names of `ModelConfig`.
_KEYS = {
  "width": "hidden_size",
  "layers": "num_hidden_layers",
  "heads": "num_attention_heads",
  "kv_heads": "num_key_value_heads",
  "head_width": "head_dim",
  "hidden": "intermediate_size",
  "norm_epsilon": "rms_norm_eps",
  "tied_embedding": "tie_word_embeddings",
}
_EMBEDDING, _FINAL_NORM, _HEAD = "embed_tokens", "norm", "lm_head"
_WEIGHT = ".weight"  # what names of nearly all tensors end with
_QUERY_NORM = "attention/query_norm/scale"


class Family(NamedTuple):
  """How the models of a family differ from the decoder's other shapes."""

  kinds: tuple[str, ...]  # values of model_type; exports have the first
  architecture: str
  says: Mapping[str, Any]  # what a config.json may leave out, and then means
  only: Mapping[str, Any]  # what the decoder computes in one way only
  model: Mapping[str, Any]  # keys of `ModelConfig` that all of them share
  layer: Mapping[str, str]  # names of a layer's tensors, by ours


_LAYER = {
  "attention_norm/scale": "input_layernorm",
  "attention/query": "self_attn.q_proj",
  "attention/key": "self_attn.k_proj",
  "attention/value": "self_attn.v_proj",
  "attention/query_norm/scale": "self_attn.q_norm",
  "attention/key_norm/scale": "self_attn.k_norm",
  "attention/out": "self_attn.o_proj",
  "mlp_norm/scale": "post_attention_layernorm",
  "mlp/gate": "mlp.gate_proj",
  "mlp/up": "mlp.up_proj",
  "mlp/down": "mlp.down_proj",
}
_GEMMA = {
  "activation": "gelu",
  "scaled_embedding": True,
  "qk_norm": True,
  "post_norms": True,
}
_OLDER = {"value_norm": False, "layer_scale": False}
_PLAIN = _OLDER | {
  "activation": "silu",
  "scaled_embedding": False,
  "post_norms": False,
  "local_window": 0,
}
_PLAIN_ONLY = {
  "hidden_act": "silu",
  "attention_bias": False,
  "mlp_bias": False,
  "sliding_window": None,
}

GEMMA3 = Family(
  kinds=("gemma3_text", "gemma3"),
  architecture="Gemma3ForCausalLM",
  says={
    "vocab_size": 262_208,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "query_pre_attn_scalar": 256,
    "rope_theta": 1_000_000.0,
    "rope_local_base_freq": 10_000.0,
    "sliding_window": 4096,
    "sliding_window_pattern": 6,
    "rms_norm_eps": 1e-6,
    "tie_word_embeddings": True,
  },
  only={
    "hidden_activation": "gelu_pytorch_tanh",
    "attention_bias": False,
    "attn_logit_softcapping": None,
    "use_bidirectional_attention": False,
  },
  model=_GEMMA
  | _OLDER
  | {"rope_share": 1.0, "head_width_global": 0, "kv_heads_global": 0},
  layer=_LAYER
  | {
    "attention_post_norm/scale": "post_attention_layernorm",
    "mlp_norm/scale": "pre_feedforward_layernorm",
    "mlp_post_norm/scale": "post_feedforward_layernorm",
  },
)
GEMMA4 = Family(
  kinds=("gemma4_text", "gemma4", "gemma4_unified_text", "gemma4_unified"),
  architecture="Gemma4ForCausalLM",
  says={
    "vocab_size": 262_144,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "global_head_dim": 512,
    "query_pre_attn_scalar": 1,  # queries are not scaled
    "sliding_window": 512,
    "sliding_window_pattern": 6,
    "rope_parameters": {
      _LOCAL: {"rope_theta": 10_000.0},
      _GLOBAL: {
        "rope_type": "proportional",
        "partial_rotary_factor": 0.25,
        "rope_theta": 1_000_000.0,
      },
    },
    "rms_norm_eps": 1e-6,
    "tie_word_embeddings": True,
    "hidden_size_per_layer_input": 256,
  },
  only={
    "hidden_activation": "gelu_pytorch_tanh",
    "attention_bias": False,
    "hidden_size_per_layer_input": 0,
    "num_kv_shared_layers": 0,
    "enable_moe_block": False,
  },
  model=_GEMMA | {"value_norm": True, "layer_scale": True, "rope_stretch": 1.0},
  layer=GEMMA3.layer | {"scale": "layer_scalar"},
)
LLAMA = Family(
  kinds=("llama", "mistral"),
  architecture="LlamaForCausalLM",
  says={
    "vocab_size": 32_000,
    "num_attention_heads": 32,
    "rope_theta": 10_000.0,
    "rms_norm_eps": 1e-6,
    "tie_word_embeddings": False,
  },
  only=_PLAIN_ONLY,
  model=_PLAIN | {"qk_norm": False},
  layer=_LAYER,
)
QWEN3 = Family(
  kinds=("qwen3",),
  architecture="Qwen3ForCausalLM",
  says=LLAMA.says
  | {"vocab_size": 151_936, "num_key_value_heads": 32, "head_dim": 128},
  only=_PLAIN_ONLY,
  model=_PLAIN | {"qk_norm": True},
  layer=_LAYER,
)
FAMILIES = (GEMMA3, GEMMA4, LLAMA, QWEN3)
_LOCALS = (GEMMA3, GEMMA4)  # with local layers


# --- In -----------------------------------------------------------------------


def read(path: pathlib.Path) -> tuple[Family, dict[str, Any]]:
  """A checkpoint's family, and its config.json with defaults filled in.

  Raises `ConfigError` if the decoder cannot be that model.
  """
  file = path / weights.RELEASED
  if not path.exists():
    raise ConfigError(
      f"{path} does not exist. Name a checkpoint's folder, or a model on the "
      "Hugging Face hub as hf:OWNER/NAME."
    )
  try:
    stored = json.loads(file.read_text(encoding="utf-8"))
    kind = stored.get("model_type")
    stored = stored.get("text_config", stored)
  except (OSError, ValueError, AttributeError) as error:
    raise ConfigError(
      f"{file} cannot be read: {error}. Copy it again."
    ) from error
  family = next((x for x in FAMILIES if kind in x.kinds), None)
  if family is None:
    kinds = ", ".join(kind for x in FAMILIES for kind in x.kinds)
    raise ConfigError(
      f"{path} is a checkpoint of model_type {kind!r}. Runs can start from "
      f"those of {kinds}."
    )
  spec = {**family.says, **{k: v for k, v in stored.items() if v is not None}}
  if missing := _NEEDED - spec.keys():
    raise ConfigError(
      f"{file} lacks {', '.join(sorted(missing))}. Copy it again."
    )
  for key, only in family.only.items():
    if spec.get(key, only) != only:
      raise ConfigError(
        f"{file} has {key} = {spec[key]!r}, but the built-in model supports "
        f"only {only!r}."
      )
  heads = spec["num_attention_heads"]
  spec.setdefault("num_key_value_heads", heads)
  spec.setdefault("head_dim", spec["hidden_size"] // heads)
  return family, spec


def model_keys(path: pathlib.Path) -> dict[str, Any]:
  """The model of a folder, as keys of `ModelConfig`; `ConfigError`."""
  family, spec = read(path)
  model = {ours: spec[theirs] for ours, theirs in _KEYS.items()} | family.model
  if family in _LOCALS:
    return model | _gemma_keys(path, family, spec)
  rope = spec.get("rope_parameters") or {}
  _check_rope(rope or spec.get("rope_scaling") or {}, ("default",))
  return model | {
    "rope_base": float(rope.get("rope_theta", spec["rope_theta"]))
  }


def _gemma_keys(
  path: pathlib.Path, family: Family, spec: Mapping[str, Any]
) -> dict[str, Any]:
  """The `ModelConfig` keys of a Gemma's local and global layers."""
  types = spec.get("layer_types", [])
  if _GLOBAL in types:
    pattern = types.index(_GLOBAL) + 1
  else:  # older ones, and models without a global layer
    pattern = spec["sliding_window_pattern"]
  by_type = spec.get("rope_parameters") or {}
  scaling = by_type.get(_GLOBAL) or spec.get("rope_scaling") or {}
  other = "linear" if family is GEMMA3 else "proportional"
  _check_rope(scaling, ("default", other))
  local = by_type.get(_LOCAL, {}).get("rope_theta")
  keys = {
    "logit_soft_cap": spec.get("final_logit_softcapping", 0.0),
    "local_window": spec["sliding_window"],
    "local_per_global": pattern - 1,
    "rope_base": float(local or spec["rope_local_base_freq"]),
    "rope_base_global": float(scaling.get("rope_theta") or spec["rope_theta"]),
    "rope_stretch": float(scaling.get("factor", 1.0)),
  }
  if family is GEMMA4:
    keys |= {"rope_share": float(scaling.get("partial_rotary_factor", 1.0))}
    keys |= _global_heads(spec)
  model = ModelConfig(layers=spec["num_hidden_layers"], **keys)
  if types and types != _layer_types(model):
    raise ConfigError(
      f"{path / weights.RELEASED} has an order of local and global layers that "
      f"is not supported: the last of every {pattern} layers must be the "
      "global one."
    )
  return keys


def _global_heads(spec: Mapping[str, Any]) -> dict[str, Any]:
  """The `ModelConfig` keys of the heads of a Gemma 4's global layers."""
  width, heads = spec["global_head_dim"], spec.get("num_global_key_value_heads")
  if by_layer := spec.get("per_layer_config"):  # as newer ones say it
    one = next(iter(by_layer.values()))
    width, heads = one.get("head_dim"), one.get("num_key_value_heads")
  heads = heads or spec["num_key_value_heads"]
  return {
    "head_width_global": 0 if width in (None, spec["head_dim"]) else width,
    "kv_heads_global": heads if spec.get("attention_k_eq_v") else 0,
  }


def _check_rope(scaling: Mapping[str, Any], supported: tuple[str, ...]) -> None:
  kind = scaling.get("rope_type", scaling.get("type", "default"))
  if kind not in supported:
    raise ConfigError(
      f"rope_type = {kind!r} of the checkpoint is not supported. Supported for "
      f"this model family: {' and '.join(supported)}."
    )


def _layer_types(model: ModelConfig) -> list[str]:
  return [_LOCAL if window else _GLOBAL for window in model.windows]


def read_tensors(
  path: pathlib.Path, shapes: Mapping[str, tuple[int, ...]]
) -> dict[str, np.ndarray]:
  """The tensors of a checkpoint, f32, in the `shapes` that the model's have.

  Raises `ConfigError`.
  """
  family, spec = read(path)
  stored = _read_files(path)

  def take(name: str) -> np.ndarray:
    if name not in stored:
      raise ConfigError(
        f"{path} lacks the tensor {name}{_WEIGHT}. Copy all of the "
        "checkpoint's safetensors files."
      )
    return stored.pop(name).astype(np.float32)

  def norm(name: str) -> np.ndarray:
    """A norm's scale, which we store less 1, as Gemma 3 does."""
    return take(name) - (family is not GEMMA3)

  def layer(i: int, ours: str, shape: tuple[int, ...]) -> np.ndarray:
    name = f"layers.{i}.{family.layer[ours]}"
    tensor = norm(name) if ours.endswith("scale") else take(name).T
    if ours == _QUERY_NORM:
      # Our attention always divides by the root of the head's width.
      scalar = spec.get("query_pre_attn_scalar", tensor.size)
      factor = np.float32(math.sqrt(tensor.size / scalar))
      tensor = (1 + tensor) * factor - 1
    fits = tensor.size == math.prod(shape)  # else the caller says so
    return tensor.reshape(shape) if fits else tensor

  def table(name: str) -> np.ndarray:
    tensor = take(name)
    rows = padded_vocab(len(tensor)) - len(tensor)
    return np.pad(tensor, ((0, rows), (0, 0)))

  tensors = {
    "embedding": table(_EMBEDDING),
    "final_norm/scale": norm(_FINAL_NORM),
  }
  if not spec["tie_word_embeddings"]:
    tensors["head"] = table(_HEAD)
  for name in shapes.keys() - tensors.keys():
    _, which, ours = name.split("/", 2)
    if which == "stacked":
      count, *shape = shapes[name]
      tensors[name] = np.stack([layer(i, ours, shape) for i in range(count)])
    else:
      tensors[name] = layer(int(which), ours, shapes[name])
  return tensors


def _read_files(path: pathlib.Path) -> dict[str, np.ndarray]:
  """The text model's tensors, by their names behind its own prefix."""
  tensors: dict[str, np.ndarray] = {}
  for file in sorted(path.glob("*.safetensors")):
    tensors |= weights.load_safetensors(file)
  tensors = {name.removesuffix(_WEIGHT): x for name, x in tensors.items()}
  embedding = next((x for x in tensors if x.endswith(_EMBEDDING)), "")
  prefix = embedding.removesuffix(_EMBEDDING)
  return {
    name.removeprefix(prefix): tensor
    for name, tensor in tensors.items()
    if name.startswith((prefix, _HEAD))
  }


# --- Out ----------------------------------------------------------------------


def family_of(model: ModelConfig) -> Family:
  """The family that has such a model; `ConfigError` if none has."""
  for family in FAMILIES:
    same = all(getattr(model, k) == only for k, only in family.model.items())
    ours = model.experts or model.image_size
    if same and not ours and bool(model.local_window) == (family in _LOCALS):
      return family
  raise ConfigError(
    "transformers has no such model: only the architectures of released "
    "checkpoints (init.path) and of the gemma presets (model.preset) can be "
    "exported to it. Use --format=safetensors."
  )


def describe(model: ModelConfig, vocab_size: int) -> dict[str, Any]:
  """The config.json of a model."""
  family = family_of(model)
  about = {
    "architectures": [family.architecture],
    "model_type": family.kinds[0],
    "dtype": "float32",
    "vocab_size": vocab_size,
    **{theirs: getattr(model, ours) for ours, theirs in _KEYS.items()},
    "rope_theta": model.rope_base_global or model.rope_base,
    **family.only,
  }
  if family not in _LOCALS:
    return about
  about |= {
    "final_logit_softcapping": model.logit_soft_cap or None,
    "sliding_window": model.local_window,
    "sliding_window_pattern": model.local_per_global + 1,
    "layer_types": _layer_types(model),
  }
  if family is GEMMA4:
    heads, width = model.attention(0)
    return about | {
      "global_head_dim": width,
      "num_global_key_value_heads": heads,
      "attention_k_eq_v": bool(model.kv_heads_global),
      "rope_parameters": {
        _LOCAL: {"rope_type": "default", "rope_theta": model.rope_base},
        _GLOBAL: {
          "rope_type": "proportional",
          "rope_theta": about["rope_theta"],
          "partial_rotary_factor": model.rope_share,
        },
      },
    }
  stretch = {"rope_type": "linear", "factor": model.rope_stretch}
  return about | {
    "query_pre_attn_scalar": model.head_width,
    "rope_local_base_freq": model.rope_base,
    "rope_scaling": stretch if model.rope_stretch > 1 else None,
  }


def write(
  folder: pathlib.Path,
  tensors: Mapping[str, np.ndarray],
  model: ModelConfig,
  vocab_size: int,
  facts: Mapping[str, Any],
  *,
  original: Mapping[str, Any] | None = None,
  dtype: str = "float32",
) -> None:
  """Writes config.json, with these facts, and the tensors into a folder.

  `original` is the config.json of this model to keep the keys of.
  """
  family = family_of(model)
  described = describe(model, vocab_size)
  about = origin.merged_config(described, original or {}, dtype)
  about["exported"] = dict(facts)
  text = json.dumps(about, indent=2) + "\n"
  (folder / weights.RELEASED).write_text(text, encoding="utf-8")
  offset = np.float32(family is not GEMMA3)  # see `read_tensors`
  named = {
    f"model.{_EMBEDDING}{_WEIGHT}": tensors["embedding"][:vocab_size],
    f"model.{_FINAL_NORM}{_WEIGHT}": tensors["final_norm/scale"] + offset,
  }
  if "head" in tensors:
    named[f"{_HEAD}{_WEIGHT}"] = tensors["head"][:vocab_size]
  for i in range(model.layers):
    for ours, theirs in family.layer.items():
      name = f"blocks/{'stacked' if model.scan_layers else i}/{ours}"
      if name not in tensors:  # norms that the model has not
        continue
      tensor = tensors[name][i] if model.scan_layers else tensors[name]
      if ours.endswith("scale"):
        tensor = tensor + offset
        if ours == _QUERY_NORM and family is GEMMA4:  # see `read_tensors`
          tensor = tensor / np.float32(math.sqrt(tensor.size))
        elif ours == _QUERY_NORM and family is GEMMA3:
          scalar = (GEMMA3.says | about)["query_pre_attn_scalar"]
          if scalar != tensor.size:
            factor = np.float32(math.sqrt(tensor.size / scalar))
            tensor = (1 + tensor) / factor - 1
      elif ours == "attention/out":  # the heads' two axes are one there
        tensor = tensor.reshape(-1, model.width)
      elif tensor.ndim == 3:
        tensor = tensor.reshape(model.width, -1)
      end = "" if ours == "scale" else _WEIGHT
      named[f"model.layers.{i}.{theirs}{end}"] = tensor.T
  named = {name: _converted(name, x, dtype) for name, x in named.items()}
  weights.save_safetensors(folder / "model.safetensors", named, format="pt")


def _converted(name: str, tensor: np.ndarray, dtype: str) -> np.ndarray:
  """A contiguous tensor of that type; `ConfigError` if it does not fit."""
  import ml_dtypes

  kind = ml_dtypes.bfloat16 if dtype == "bfloat16" else dtype
  try:
    with np.errstate(over="raise"):
      return np.ascontiguousarray(tensor, kind)
  except FloatingPointError as error:
    raise ConfigError(
      f"{name} has values that are too large for {dtype}. Use --dtype=float32."
    ) from error

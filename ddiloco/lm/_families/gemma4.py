"""Dense Gemma 4, as in models/gemma4 and gemma4_unified of `transformers`."""

from typing import Any

from ddiloco.config import ModelConfig
from ddiloco.lm._families import base, gemma3


def _read_keys(spec: base.Keys) -> dict[str, Any]:
  share = gemma3.find_global_rope(spec).get("partial_rotary_factor", 1.0)
  keys = gemma3.read_keys(spec, "proportional") | _read_global_heads(spec)
  return keys | {"rope_share": float(share)}


def _read_global_heads(spec: base.Keys) -> dict[str, Any]:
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


def _write_keys(model: ModelConfig) -> dict[str, Any]:
  heads, width = model.attention(0)
  return base.write_windows(model) | {
    "final_logit_softcapping": model.logit_soft_cap or None,
    "global_head_dim": width,
    "num_global_key_value_heads": heads,
    "attention_k_eq_v": bool(model.kv_heads_global),
    "rope_parameters": {
      base.LOCAL: {"rope_type": "default", "rope_theta": model.rope_base},
      base.GLOBAL: {
        "rope_type": "proportional",
        "rope_theta": model.rope_base_global or model.rope_base,
        "partial_rotary_factor": model.rope_share,
      },
    },
  }


def _list_needs(model: ModelConfig) -> list[str]:
  if model.windows[-1]:  # `transformers` would make the last layer global.
    return [f"model.layers to be a multiple of {model.local_per_global + 1}"]
  return gemma3.list_needs(model)


FAMILY = base.Family(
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
      base.LOCAL: {"rope_theta": 10_000.0},
      base.GLOBAL: {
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
  model=gemma3.SHARED
  | {"value_norm": True, "layer_scale": True, "rope_stretch": 1.0},
  layer={**gemma3.FAMILY.layer, "scale": "layer_scalar"},
)
CONVERSION = base.Conversion(
  read_keys=_read_keys,
  write_keys=_write_keys,
  list_needs=_list_needs,
)

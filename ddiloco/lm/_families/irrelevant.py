"""The config keys and tensors that do not change a text model's logits."""

import re

_ORIGIN = (
  "_commit_hash",
  "_name_or_path",
  "architectures",  # model_type decides, and another head has other tensors.
  "exported",
  "is_llama_config",
  "internal_version",
  "model_name",
  "name_or_path",
  "transformers.js_config",
  "transformers_version",
  "unsloth_fixed",
  "unsloth_version",
)
# The files state each tensor's type, and the tokenizer its special tokens.
_STATED_ELSEWHERE = (
  "bos_token_id",
  "decoder_start_token_id",
  "dtype",
  "eos_token_id",
  "pad_token_id",
  "sep_token_id",
  "torch_dtype",
  "unk_token_id",
)
# A run has its own settings for training, and never uses dropout.
_TRAINING = (
  "attention_dropout",
  "gradient_checkpointing",
  "initializer_range",
  "max_position_embeddings",
  "pretraining_tp",
)
_EXECUTION = (
  "_attn_implementation",
  "_attn_implementation_autoset",
  "_flash_attn_2_enabled",
  "attn_implementation",
  "cache_implementation",
  "chunk_size_feed_forward",
  "output_attentions",
  "output_hidden_states",
  "return_dict",
  "tf_legacy_loss",
  "tie_encoder_decoder",
  "torchscript",
  "use_bfloat16",
  "use_cache",
  "is_decoder",  # Only models that can also be encoders read it.
)
_CLASSIFICATION = ("id2label", "label2id", "num_labels", "problem_type")
# Older releases of `transformers` saved these in config.json.
_GENERATION = (
  "bad_words_ids",
  "begin_suppress_tokens",
  "diversity_penalty",
  "do_sample",
  "early_stopping",
  "encoder_no_repeat_ngram_size",
  "forced_bos_token_id",
  "forced_eos_token_id",
  "length_penalty",
  "max_length",
  "min_length",
  "no_repeat_ngram_size",
  "num_beam_groups",
  "num_beams",
  "num_return_sequences",
  "output_scores",
  "remove_invalid_values",
  "repetition_penalty",
  "return_dict_in_generate",
  "suppress_tokens",
  "temperature",
  "top_k",
  "top_p",
  "typical_p",
)
_IMAGES_AND_SOUND = (
  "audio_config",
  "audio_token_id",
  "boa_token_id",
  "boi_token_id",
  "boi_token_index",
  "eoa_token_id",
  "eoa_token_index",
  "eoi_token_id",
  "eoi_token_index",
  "image_token_id",
  "image_token_index",
  "mm_tokens_per_image",
  "video_token_id",
  "vision_config",
  "vision_soft_tokens_per_image",
)
KEYS = frozenset(
  _ORIGIN
  + _STATED_ELSEWHERE
  + _TRAINING
  + _EXECUTION
  + _CLASSIFICATION
  + _GENERATION
  + _IMAGES_AND_SOUND
)

# The encoders of images and sound, and the RoPE frequencies of older
# checkpoints, which `transformers` also computes from the config.
TENSORS = re.compile(
  r"(model\.)?(vision_tower|vision_embedder|embed_vision|multi_modal_projector"
  r"|audio_tower|embed_audio)\..+|(.+\.)?rotary_emb\.inv_freq"
)
# Mistral's folders have a second copy of the weights, in a format of their own.
FILES = re.compile(r"consolidated.*\.safetensors")

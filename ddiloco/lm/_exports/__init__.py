"""Saves a run's parameters as an export, and loads those of `init.path`.

`ddiloco export` holds only a few fragments in memory: 0.2 copies of a model of
100 M parameters in 24 fragments, besides 0.24 GB for the process itself (peak
resident memory, in `tests/lm/exports/command_test.py`).

When a dense preset is exported as a Qwen 3, its weights include the embedding's
scale. Tests compare its logits with those of `transformers`, at reduced sizes.
The `transformers` format keeps the keys of the original `config.json`, such as
`max_position_embeddings` and the token IDs. A model that was trained from
scratch gets its sequence length and its special tokens there instead. The byte
tokenizer has files only in the `transformers` format.

It also owns the public module `export`.

Within its layer, it may import `_families`, `_hf`, `_tensors`, `_tokens` and
`params`.
"""

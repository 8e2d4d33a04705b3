"""Saves a run's parameters as an export, and loads those of `init.path`.

It also owns the public module `export`.

Within its layer, it may import `_families`, `_hf`, `_tensors`, `_tokens` and
`params`.
"""

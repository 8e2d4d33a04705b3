"""Prepared tokens: how they are written, indexed and cut into batches.

It also owns the public modules `corpus`, `data`, `partition` and `writing`.

Within its layer, it may import `_hf` and `_reading`.
"""

"""Imports and checks the functions that a config names.

It also owns the public module `loading`.

Within its layer, it may import `_progress` and `ports`.
"""

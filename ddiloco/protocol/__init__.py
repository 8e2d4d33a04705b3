"""The protocol as pure state machines: no clock, arrays, randomness or I/O.

docs/explanation/code_map.md says in which order to read them.
"""

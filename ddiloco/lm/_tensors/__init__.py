"""Reads and writes named tensors in parts, so that none is whole in memory.

Within its layer, it may import nothing else.
"""

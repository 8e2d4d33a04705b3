"""Reads a run's model in a process that does not train.

Within its layer, it may import `driver` and `log`.
"""
